// What begins runs by itself besides schedules, and who is told how they end.

import { may } from '../access.js'
import { get } from '../api.js'
import { confirm, dialog } from '../dialog.js'
import { h } from '../dom.js'
import { apart, inText } from '../marks.js'
import { address, base, link } from '../router.js'
import { nameOf } from '../run/name.js'
import { personOf } from '../run/starter.js'
import { facts } from '../table.js'
import { time } from '../time.js'
import { watched } from '../watched.js'

export function open(place, frame) {
  const sources = {
    webhooks: watched(frame, (signal) => get('/webhooks', {}, { signal }), ['webhook']),
    afters: watched(frame, (signal) => get('/afters', {}, { signal }), ['after']),
    notices: watched(frame, (signal) => get('/notices', {}, { signal }), ['notice']),
  }
  const change = async (method, path, body, said) => {
    const answer = await frame.act(said, method, path, body)
    if (answer) {
      dialog.close()
      for (const source of Object.values(sources)) source.refresh()
    }
    return answer
  }
  const remove = (kind, { name }) => confirm(inText`Remove ${name}`, 'Its runs stay.', 'Remove it',
    () => change('DELETE', `/${kind}/${encodeURIComponent(name)}`, undefined, inText`${name} is removed`))
  const test = async ({ name }) => {
    const tried = await change('POST', `/notices/${encodeURIComponent(name)}/test`, undefined, 'sent')
    if (tried) dialog.open(inText`A test to ${name}`, () => facts(Object.entries(tried).map(([key, value]) => [key, String(value ?? '')])))
  }
  return {
    title: 'Triggers',
    close: () => Object.values(sources).forEach((source) => source.close()),
    view: () => [
      h('div', { class: 'title' }, h('h1', {}, 'Triggers'), may('editor') && h('div', { class: 'actions' },
        h('button', { on: { click: () => addWebhook(frame, change) } }, 'Add a webhook'),
        h('button', { on: { click: () => addReceiver(change) } }, 'Add a notice'))),
      part('Webhooks', 'A delivery from a forge or another program makes a run.', sources.webhooks, (one) => webhook(one, remove)),
      part('After other runs', 'A definition with the key “after” is run when others end.', sources.afters, (one) => after(one, remove)),
      part('Notices', 'Receivers are told how runs end.', sources.notices, (one) => receiver(one, remove, test)),
    ],
  }
}

const part = (title, text, source, view) => h('section', { 'aria-label': title }, h('h2', {}, title),
  source.value?.items.length === 0 && h('p', { class: 'quiet' }, `${text} There is none yet.`),
  h('div', { class: 'cards' }, source.value?.items.map(view)))

const card = (one, known, ...actions) => h('section', { key: one.name, class: 'sheet card', 'aria-label': one.name },
  h('h3', {}, one.name), facts([...known, ['Owner', personOf(one.owner)]]), may('editor') && h('p', { class: 'actions' }, actions))
const button = (text, click) => h('button', { on: { click } }, text)
const run = (one) => link(address(['runs', one.id]), nameOf(one))

const conditions = (rule) => Object.entries(rule).map(([path, values]) =>
  h('span', { class: 'label' }, inText`${path} = ${values.map((value) => JSON.stringify(value)).join(' or ')}`))

const webhook = (one, remove) => card(one, [
  ['Address', h('code', {}, location.origin + base + one.path)],
  ['Runs', one.action ? link(address(['actions', one.action]), one.action) : 'a definition of its own'],
  ['Events', one.events.map(apart).join(', ')],
  ['Only when', conditions(one.when)],
  ['Untrusted', one.untrusted === true ? 'all of its runs' : one.untrusted ? conditions(one.untrusted) : 'none of its runs'],
  ['Inputs', Object.entries(one.inputs).map(([name, path]) => h('span', { class: 'label' }, inText`${name} = ${path}`))],
  ['Since', time(one.created_at)],
], button('Remove', () => remove('webhooks', one)))

const after = (one, remove) => card(one, [
  ['After', one.after.map(({ pipeline, state, branches = [], tags = [] }) =>
    inText`${pipeline} (${[state, ...branches.map((name) => `branch ${name}`), ...tags.map((name) => `tag ${name}`)].join(', ')})`).join(', ')],
  ['Latest', one.latest?.slice(0, 3).map((followed) => h('div', {}, followed.run ? run(followed.run) : followed.reason))],
], button('Remove', () => remove('afters', one)))

const receiver = (one, remove, test) => card(one, [
  ['Where', one.url],
  ['When', one.on.join(', ')],
  ['Pipelines', one.pipelines === null ? 'all' : one.pipelines.map(apart).join(', ') || 'those that name it'],
], button('Test', () => test(one)), button('Remove', () => remove('notices', one)))

const STRANGERS = [
  { text: 'those of forks, and all that are neither a push nor a pull request', rule: { 'pull_request.head.repo.fork': true } },
  { text: 'all', rule: true },
  { text: 'none: strangers cannot cause a delivery', rule: false },
]

const pairsIn = (text) => text.split('\n').filter((line) => line.includes('=')).map((line) => {
  const at = line.indexOf('=')
  return [line.slice(0, at).trim(), line.slice(at + 1).trim()]
})

// What was typed stands for its text, and for what it is in JSON.
function valuesOf(text) {
  try {
    return [JSON.parse(text), text]
  } catch {
    return [text]
  }
}

function addWebhook(frame, change) {
  let actions = []
  get('/actions').then(({ items }) => { actions = items; frame.draw() }, frame.fail)
  const submit = async (event) => {
    event.preventDefault()
    const form = new FormData(event.target)
    const inputs = Object.fromEntries(pairsIn(form.get('inputs')))
    const when = {}
    for (const [path, value] of pairsIn(form.get('when'))) when[path] = [...(Object.hasOwn(when, path) ? when[path] : []), ...valuesOf(value)]
    const untrusted = STRANGERS[form.get('strangers')].rule
    const events = form.get('events').split(/[\s,]+/).filter(Boolean)
    const name = form.get('name').trim()
    const made = await change('PUT', `/webhooks/${encodeURIComponent(name)}`, { action: form.get('action'), inputs, events, when, untrusted }, inText`${name} is set`)
    if (made?.secret) {
      dialog.open(inText`Webhook ${name}`, () => [h('p', {}, 'Give these to whoever sends. The secret is not shown again.'),
        facts([['Address', h('code', {}, location.origin + base + made.path)], ['Secret', h('code', {}, made.secret)]])])
    }
  }
  dialog.open('Add a webhook', () => h('form', { class: 'fields', on: { submit } },
    h('label', {}, 'Name', h('input', { name: 'name', required: true })),
    h('label', {}, 'Action to run', h('input', { name: 'action', required: true, list: 'actions' })),
    h('datalist', { id: 'actions' }, actions.map(({ name }) => h('option', { value: name }))),
    h('label', {}, 'Events, such as push; none means all', h('input', { name: 'events' })),
    h('label', {}, 'Inputs, one a line: tag = release.tag_name', h('textarea', { name: 'inputs', rows: 3 })),
    h('label', {}, 'Only when, one a line: ref = refs/heads/main', h('textarea', { name: 'when', rows: 2 })),
    h('label', {}, 'Which runs are untrusted', h('select', { name: 'strangers', required: true },
      h('option', { value: '' }, 'choose'), STRANGERS.map(({ text }, value) => h('option', { value }, text)))),
    h('button', { class: 'main' }, 'Add')))
}

function addReceiver(change) {
  const submit = (event) => {
    event.preventDefault()
    const form = new FormData(event.target)
    change('PUT', `/notices/${encodeURIComponent(form.get('name').trim())}`, { url: form.get('url'), on: form.getAll('on') }, 'saved')
  }
  dialog.open('Add a notice of how runs end', () => h('form', { class: 'fields', on: { submit } },
    h('label', {}, 'Name', h('input', { name: 'name', required: true })),
    h('label', {}, 'URL that takes a POST', h('input', { name: 'url', type: 'url', required: true })),
    h('fieldset', {}, h('legend', {}, 'When a run'), ['failed', 'lost', 'cancelled', 'succeeded', 'approval'].map((end) =>
      h('label', { class: 'check' }, h('input', { type: 'checkbox', name: 'on', value: end, checked: end === 'failed' || end === 'lost' }), end === 'approval' ? 'waits for an approval' : end))),
    h('button', { class: 'main' }, 'Save')))
}
