// What begins runs by itself besides schedules, and who is told how they end.

import { may } from '../access.js'
import { get } from '../api.js'
import { CREATE_ONLY } from '../create.js'
import { confirm, dialog } from '../dialog.js'
import { h } from '../dom.js'
import { apart, inText } from '../marks.js'
import { empty, line } from '../pieces.js'
import { address, link } from '../router.js'
import { nameOf } from '../run/name.js'
import { personOf } from '../run/starter.js'
import { stopped } from '../stops.js'
import { facts, table } from '../table.js'
import { watched } from '../watched.js'
import { newWebhook, oneWebhook, whatRuns } from '../webhooks/page.js'

export function open({ path: [, name], query }, frame) {
  if (name !== undefined) return oneWebhook(name, query.has('edit'), frame)
  return query.has('new') ? newWebhook(frame) : list(frame)
}

function list(frame) {
  const sources = {
    webhooks: watched(frame, (signal) => get('/webhooks', {}, { signal }), ['webhook']),
    afters: watched(frame, (signal) => get('/afters', {}, { signal }), ['after']),
    notices: watched(frame, (signal) => get('/notices', {}, { signal }), ['notice']),
  }
  const change = async (method, path, body, said, options) => {
    const answer = await frame.act(said, method, path, body, {}, options)
    if (answer) {
      dialog.close()
      for (const source of Object.values(sources)) source.refresh()
    }
    return answer
  }
  const remove = (kind, { name }) => confirm(inText`Remove ${name}`, 'Existing runs are kept.', kind === 'notices' ? 'Remove channel' : 'Remove trigger',
    () => change('DELETE', `/${kind}/${encodeURIComponent(name)}`, undefined, inText`Removed ${name}`))
  const test = async ({ name }) => {
    const tried = await change('POST', `/notices/${encodeURIComponent(name)}/test`, undefined, 'Test sent')
    if (tried) dialog.open(inText`Test notification to ${name}`, () => facts(Object.entries(tried).map(([key, value]) => [key, String(value ?? '')])))
  }
  return {
    title: 'Triggers',
    close: () => Object.values(sources).forEach((source) => source.close()),
    view: () => [
      h('div', { class: 'title' }, h('h1', {}, 'Triggers'), may('editor') && h('div', { class: 'actions' },
        link(address('triggers', { new: 1 }), 'Add a webhook', { class: 'button main' }), button('Add a notification channel', () => addReceiver(change)))),
      part('Webhooks', sources.webhooks, ['Webhook', 'Pipeline', 'Events', 'Untrusted runs', 'Owner'], webhook,
        'A webhook starts a run when a Git provider or another service sends a request.', 'Select “Add a webhook” to get a URL and a secret.'),
      part('Downstream triggers', sources.afters, ['Pipeline', 'Runs after', 'Last run', 'Owner', ''], (one) => after(one, remove),
        'A downstream trigger starts a pipeline when another pipeline finishes.', ['To add one, start a pipeline that has the key ', h('code', {}, 'after'), '.']),
      part('Notifications', sources.notices, ['Channel', 'Events', 'Pipelines', 'Owner', ''], (one) => receiver(one, remove, test),
        'A notification channel receives a message when a run finishes.', 'Select “Add a notification channel” and enter the webhook URL of a chat or another service.'),
    ],
  }
}

function part(title, source, columns, row, what, first) {
  const items = source.value?.items
  return h('section', { class: 'part', 'aria-label': title }, h('h2', {}, title),
    items && (items.length ? table(columns, items.map(row)) : empty(null, h('p', {}, what, ' None is configured.'), may('editor') && h('p', {}, first))))
}

const button = (text, click) => h('button', { on: { click } }, text)
const cell = (name, ...content) => h('td', { 'data-name': name }, content)
const owner = (one) => cell('owner', h('bdi', {}, personOf(one.owner)), stopped(one))
const actions = (...buttons) => h('td', {}, may('editor') && h('div', { class: 'actions' }, buttons))

const webhook = (one) => h('tr', { key: one.name },
  h('td', { class: 'name' }, link(address(['triggers', one.name]), h('bdi', {}, one.name)), h('span', { class: 'reason cut' }, one.path)),
  cell('pipeline', whatRuns(one)),
  cell('events', one.events.map(apart).join(', ') || 'all', Object.keys(one.when).length + one.changes.length > 0 && h('span', { class: 'reason' }, 'with conditions')),
  cell('untrusted', one.untrusted === true ? 'all' : one.untrusted ? 'conditional' : 'none'),
  owner(one))

function after(one, remove) {
  const [latest] = one.latest ?? []
  return h('tr', { key: one.name },
    h('td', { class: 'name' }, h('bdi', {}, one.name)),
    cell('runs after', one.after.map(({ pipeline, state, branches = [], tags = [] }) =>
      inText`${pipeline} (${[state, ...branches.map((name) => `branch ${name}`), ...tags.map((name) => `tag ${name}`)].join(', ')})`).join(', ')),
    h('td', { class: 'name' }, latest && (latest.run ? link(address(['runs', latest.run.id]), nameOf(latest.run)) : line(latest.reason))),
    owner(one), actions(button('Remove', () => remove('afters', one))))
}

const receiver = (one, remove, test) => h('tr', { key: one.name },
  h('td', { class: 'name' }, h('bdi', {}, one.name), h('span', { class: 'reason cut', title: one.url }, one.url)),
  cell('events', one.on.join(', ')),
  cell('pipelines', one.pipelines === null ? 'all' : one.pipelines.map(apart).join(', ') || 'only pipelines that name this channel'),
  owner(one), actions(button('Test', () => test(one)), button('Remove', () => remove('notices', one))))

function addReceiver(change) {
  const submit = (event) => {
    event.preventDefault()
    const form = new FormData(event.target)
    change('PUT', `/notices/${encodeURIComponent(form.get('name').trim())}`, { url: form.get('url'), on: form.getAll('on'), ...(form.get('format') && { format: form.get('format') }), ...(form.has('untrusted') && { allows_untrusted: true }) }, 'Saved', CREATE_ONLY)
  }
  dialog.open('Add a notification channel', () => h('form', { class: 'fields', on: { submit } },
    h('label', {}, 'Name', h('input', { name: 'name', required: true })),
    h('label', {}, 'Webhook URL', h('input', { name: 'url', type: 'url', required: true })),
    h('label', {}, 'Message format', h('select', { name: 'format' }, h('option', { value: '' }, 'Detect from the URL'),
      ['Slack', 'Teams', 'Discord', 'Mattermost', 'JSON'].map((name) => h('option', { value: name.toLowerCase() }, name)))),
    h('fieldset', {}, h('legend', {}, 'Events'), ['failed', 'lost', 'cancelled', 'succeeded', 'fixed', 'approval', 'missed'].map((end) =>
      h('label', { class: 'check' }, h('input', { type: 'checkbox', name: 'on', value: end, checked: end === 'failed' || end === 'lost' }), { approval: 'approval requested', missed: 'scheduled time missed' }[end] ?? end))),
    h('label', { class: 'check' }, h('input', { type: 'checkbox', name: 'untrusted' }), 'Allow untrusted runs to use this channel'),
    h('button', { class: 'main' }, 'Save')))
}
