// The machines that run steps: what they offer, what of it is in use, and by whom.

import { get } from '../api.js'
import { confirm, dialog } from '../dialog.js'
import { h } from '../dom.js'
import { finder } from '../finder.js'
import { inText } from '../marks.js'
import { once } from '../once.js'
import { empty } from '../pieces.js'
import { address, link } from '../router.js'
import { nameOf } from '../run/name.js'
import { personOf } from '../run/starter.js'
import { said as told } from '../said.js'
import { stateMark } from '../states.js'
import { facts, table } from '../table.js'
import { ago, duration, taken, time } from '../time.js'
import { bytes, cpus, meter } from '../units.js'
import { watched } from '../watched.js'

const LOOK_MS = 10_000 // heartbeats are no changes of the state
const SHOWN = 100 // until more are asked for

export function open(place, frame) {
  let chosen = place.path[1]
  let count = SHOWN
  const find = finder('Find an agent')
  const agents = watched(frame, async (signal) => {
    const { items } = await get('/agents', { tasks: 1 }, { signal })
    return items.map((agent) => ({ ...agent, about: [stateOf(agent)[1], ...labelsOf(agent)].join(' ') }))
  }, ['agent', 'drained', 'run'], { everyMs: LOOK_MS })

  const invitations = watched(frame, async (signal) => (await get('/agents/invitations', {}, { signal })).items, ['agent'], { everyMs: LOOK_MS })

  const change = async (agent, path, said, body) => {
    const where = `/agents/${agent.id}${path && `/${path}`}`
    if (await frame.act(inText`${said} ${agent.name}`, path ? 'POST' : 'DELETE', where, body)) agents.refresh()
  }
  const invite = async (grant) => {
    const made = await frame.act('Created a join token', 'POST', '/agents/invitations', grant)
    if (!made) return
    dialog.open('Add an agent', () => joining(made, frame))
    invitations.refresh()
  }
  const end = async ({ id }) => {
    if (await frame.act('Revoked the join token', 'DELETE', `/agents/invitations/${id}`)) invitations.refresh()
  }
  return {
    get title() {
      return agents.value?.find(({ id }) => id === chosen)?.name ?? 'Agents'
    },
    move(to) {
      chosen = to.path[1]
      return true
    },
    close() {
      agents.close()
      invitations.close()
    },
    view() {
      const items = agents.value ?? []
      const shown = chosen ? items.filter(({ id, name }) => id === chosen || name === chosen) : find.among(items)
      return [
        h('div', { class: 'title' }, h('h1', {}, chosen ? (shown[0]?.name ?? 'Agent') : 'Agents'),
          chosen ? link(address('agents'), 'All agents') : h('div', { class: 'actions' },
            h('button', { class: 'main', on: { click: () => invite() } }, 'Add an agent'),
            h('button', { on: { click: () => dialog.open('Add an agent', () => granting(invite)) } }, 'Add with labels'))),
        !chosen && items.length > 0 && h('div', { class: 'filters' }, find.view()),
        agents.isKnown && !shown.length && (items.length ? h('p', {}, 'No matching agents.') : none()),
        h('div', { class: 'cards' }, shown.slice(0, count).map((agent) => card(agent, change))),
        shown.length > count && h('p', {}, `${count} of ${shown.length} agents. `, h('button', { on: { click: () => { count += SHOWN; frame.draw() } } }, 'Show more')),
        !chosen && invitations.value?.length > 0 && [
          h('h2', {}, 'Join tokens'),
          table(['Token', 'Uses left', 'Name and labels', 'Expires', 'Created by', ''], invitations.value.map((one) => invitation(one, end)))],
      ]
    },
  }
}

const none = () => empty('No agents',
  h('p', {}, 'Runs stay queued until an agent joins. Select “Add an agent” to create a join token.'))

// Asks what the line is to grant. A label without a value means true, as in the configuration.
function granting(invite) {
  const submit = (event) => {
    event.preventDefault()
    const { agentName, labels } = event.target.elements
    const pairs = labels.value.split('\n').filter((line) => line.trim()).map((line) => line.split(/=(.*)/, 2))
    invite({ name: agentName.value.trim(), labels: Object.fromEntries(pairs.map(([key, value = 'true']) => [key.trim(), value.trim()])) })
  }
  return h('form', { class: 'fields', autocomplete: 'off', on: { submit } },
    h('label', {}, 'Name', h('input', { name: 'agentName', placeholder: 'default: set by the agent', spellcheck: 'false' })),
    h('label', {}, 'Labels (one per line)', h('textarea', { name: 'labels', rows: 3, placeholder: 'such as zone=prod' })),
    h('button', { class: 'main' }, 'Create join token'))
}

const invitation = (one, end) => h('tr', { key: one.id },
  h('td', { class: 'name' }, h('code', {}, one.id)),
  h('td', { 'data-name': 'uses left' }, `${one.agents_left} of ${one.agents}`),
  h('td', { 'data-name': 'name and labels' }, one.name && h('bdi', {}, one.name), ' ', labelsOf(one).map((label) => h('span', { class: 'label' }, label))),
  h('td', { 'data-name': 'expires' }, time(one.expires_at), one.ends_with_session && h('span', { class: 'reason' }, 'or when its creator logs out')),
  h('td', { 'data-name': 'created by' }, personOf(one.owner)),
  h('td', {}, h('button', { 'aria-label': `Revoke join token ${one.id}`, on: { click: () => end(one) } }, 'Revoke')))

// What to type on the new machine. The line is in this answer alone, and gone when the dialog is closed.
function joining({ line, expires_at: end }, frame) {
  return [
    h('p', {}, 'Run this command on the new machine. The join token is shown only once and is valid for one agent until ', time(end), ' or until you log out.'),
    once(`pistage serve --role agent --join ${line}`, frame),
  ]
}

const labelsOf = ({ labels }) => Object.entries(labels).map(([name, value]) => inText`${name}=${value}`)

function stateOf(agent) {
  if (agent.state !== 'up') return ['failed', agent.state]
  if (agent.is_draining) return ['queued', 'draining']
  if (!agent.is_connected) return ['lost', 'disconnected']
  return agent.refusal ? ['lost', 'not accepting tasks'] : ['succeeded', 'ready']
}

function card(agent, change) {
  const { capacity, used, tasks = [] } = agent
  const drain = () => change(agent, 'drain', 'Draining', {})
  const revoke = () => confirm(inText`Revoke ${agent.name}`, 'The agent can no longer connect, and its join token stops working. Its running tasks are retried on other agents.', 'Revoke agent', () => change(agent, 'revoke', 'Revoked'))
  const remove = () => confirm(inText`Remove ${agent.name}`, 'The agent is removed from the list. If the agent reconnects, it registers again.', 'Remove agent', () => change(agent, '', 'Removed'))
  return h('section', { key: agent.id, class: 'sheet card', 'aria-label': agent.name },
    h('h2', {}, link(address(['agents', agent.id]), agent.name), ' ', stateMark(...stateOf(agent))),
    (agent.reason || agent.refusal) && h('p', { class: 'reason' }, told(agent.reason || agent.refusal)),
    meter('Slots', used.slots, capacity.slots),
    meter('CPUs', used.cpus_milli, capacity.cpus_milli, cpus),
    meter('Memory', used.memory_bytes, capacity.memory_bytes, bytes),
    meter('GPUs', used.gpus, capacity.gpus),
    tasks.length > 0 && h('ul', { class: 'plain' }, tasks.map(({ project, run, name, started_at: since }) => h('li', { key: `${run.id} ${name}` },
      link(address(['runs', run.id], { project: project === 'default' ? null : project, task: name }), [nameOf(run), ' ', h('bdi', {}, name)]), ' ', h('span', { class: 'quiet' }, taken(since))))),
    facts([
      ['Idle', !used.slots && (agent.is_idle === false ? 'no: unfinished tasks need its volumes or networks' : agent.is_draining && 'yes: it can be stopped')],
      ['Runtimes', agent.runtimes.join(', ')],
      ['Projects', agent.projects?.map((name) => h('span', { class: 'label' }, name))],
      ['Labels', labelsOf(agent).map((label) => h('span', { class: 'label' }, label))],
      ['Last seen', agent.is_connected ? 'now' : [time(agent.last_seen), ` (${ago(agent.last_seen)})`]],
      ['Clock skew', Math.abs(agent.clock_offset_ms ?? 0) > 500 && duration(Math.abs(agent.clock_offset_ms))],
      ['Version', agent.version],
    ]),
    h('p', { class: 'actions' },
      agent.is_draining
        ? h('button', { on: { click: () => change(agent, 'resume', 'Resumed') } }, 'Resume')
        : h('button', { on: { click: drain } }, 'Drain'),
      agent.is_invited && h('button', { on: { click: revoke } }, 'Revoke'),
      !agent.is_connected && h('button', { on: { click: remove } }, 'Remove')))
}
