// @ts-check
// The page of a webhook: its settings and its latest deliveries.

import { may } from '../access.js'
import { get } from '../api.js'
import { confirm } from '../dialog.js'
import { h } from '../dom.js'
import { editor, findingList } from '../editor.js'
import { inText } from '../marks.js'
import { once } from '../once.js'
import { empty } from '../pieces.js'
import { address, base, go, link } from '../router.js'
import { nameOf } from '../run/name.js'
import { personOf } from '../run/starter.js'
import { stopped } from '../stops.js'
import { stateMark } from '../states.js'
import { facts, table } from '../table.js'
import { duration, time } from '../time.js'
import { watched } from '../watched.js'
import { pathOf, webhookForm } from './form.js'
import { conditionLines } from './settings.js'

/**
 * @typedef {import('./form.js').Frame} Frame
 * @typedef {import('./settings.js').Webhook} Webhook
 * @typedef {import('./settings.js').Source} Source
 */

/** @type {import('./form.js').Saved?} Passes the result of saving the form to the next page, which shows it once. */
let handedOn = null
const handOn = (/** @type {import('./form.js').Saved} */ saved) => { handedOn = saved }

/** @param {Frame} frame */
export function newWebhook(frame) {
  const form = webhookForm(frame, null, handOn)
  return { title: 'New webhook', close: form.close, view: () => [h('div', { class: 'title' }, h('h1', {}, 'Add a webhook')), form.view()] }
}

/** @param {string} name @param {boolean} isChanged Whether the form is shown. @param {Frame} frame */
export function oneWebhook(name, isChanged, frame) {
  const saved = handedOn?.name === name ? handedOn : null
  handedOn = null
  /** @type {ReturnType<typeof webhookForm>?} */
  let form = null
  /** @param {AbortSignal} signal */
  const load = async (signal) => {
    const [webhook, source] = await Promise.all(['', '/source'].map((part) => get(pathOf(name) + part, {}, { signal })))
    return { webhook, source }
  }
  /** @type {{value: {webhook: Webhook, source: Source}?, isGone: boolean, close: () => void}} */
  const known = watched(frame, load, isChanged ? [] : ['webhook', 'run'])
  const remove = () => confirm(inText`Remove ${name}`, 'The URL stops accepting deliveries. Existing runs are kept.', 'Remove webhook', async () => {
    if (await frame.act(inText`Removed ${name}`, 'DELETE', pathOf(name))) go(address('triggers'))
  })
  return {
    title: name,
    close() {
      known.close()
      form?.close()
    },
    view() {
      if (known.isGone) return [h('h1', {}, name), h('p', {}, 'Webhook not found. ', link(address('triggers'), 'All triggers'))]
      if (!known.value) return h('p', { class: 'quiet' }, 'Loading …')
      if (isChanged) return [h('div', { class: 'title' }, h('h1', {}, 'Edit ', h('bdi', {}, name))), (form ??= webhookForm(frame, known.value, handOn)).view()]
      const { webhook, source } = known.value
      return [
        h('div', { class: 'title' }, h('h1', {}, 'Webhook ', h('bdi', {}, name)), may('editor') && h('div', { class: 'actions' },
          link(address(['triggers', name], { edit: 1 }), 'Edit', { class: 'button' }), h('button', { on: { click: remove } }, 'Remove'))),
        saved && findingList(saved.warnings, null),
        h('div', { class: 'columns' },
          h('div', {},
            saved?.secret && h('section', { key: 'secret', class: 'sheet', 'aria-label': 'Webhook secret' }, h('h2', {}, 'Webhook secret'),
              h('p', {}, 'Configure the sender with this secret and the URL below. The secret is shown only once.'), once(saved.secret, frame)),
            h('section', { key: 'settings', class: 'sheet', 'aria-label': 'Settings' }, h('h2', {}, 'Settings'), settingsOf(webhook, source)),
            source.definition && h('section', { key: 'text' }, editor({ id: 'webhook-text', label: 'Pipeline file', text: source.definition }))),
          h('section', { 'aria-label': 'Deliveries' }, deliveriesOf(webhook))),
      ]
    },
  }
}

/** @param {string[]} texts */
export const labels = (texts) => texts.length > 0 && texts.map((text) => h('span', { class: 'label' }, text))

/** @param {Webhook} webhook */
export const whatRuns = ({ action, definition }) => (action ? link(address(['actions', action]), h('bdi', {}, action)) : h('bdi', {}, definition ?? 'inline pipeline'))

/** @param {Webhook} webhook @param {Source} source */
const settingsOf = (webhook, source) => facts([
  ['URL', h('code', {}, location.origin + base + webhook.path)],
  ['Pipeline', whatRuns(webhook)],
  ['Payload inputs', labels(Object.entries(webhook.inputs).map((pair) => pair.join(' = ')))],
  ['Fixed inputs', labels(source.with.split('\n').filter(Boolean))],
  ['Events', labels(webhook.events) || 'all'],
  ['Conditions', labels(conditionLines(webhook.when))],
  ['Changed paths', labels(webhook.changes)],
  ['Deduplication window', duration(webhook.window_s * 1000)],
  ['Untrusted runs', typeof webhook.untrusted === 'boolean' ? (webhook.untrusted ? 'all' : 'none') : labels(conditionLines(webhook.untrusted))],
  ['Updated', [time(webhook.changed_at), ' by ', h('bdi', {}, personOf(webhook.owner)), stopped(webhook)]],
])

/** @param {Webhook} webhook */
function deliveriesOf({ deliveries }) {
  if (!deliveries.length) {
    return empty('No recent deliveries started a run', h('p', {}, 'Configure the sender with the URL and the secret. If a delivery starts no run, the HTTP response gives the reason.'))
  }
  return table(['Received', 'Run', 'State'], deliveries.map(({ at, run }) => h('tr', { key: run.id },
    h('td', {}, time(at)), h('td', {}, link(address(['runs', run.id]), nameOf(run))), h('td', {}, stateMark(run.state)))))
}
