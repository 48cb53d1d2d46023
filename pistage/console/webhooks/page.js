// @ts-check
// One webhook: all of its settings, and its latest deliveries.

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
import { personOf, stopped } from '../run/starter.js'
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

/** @type {import('./form.js').Saved?} From a form to the page that follows it, which shows it once. */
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
  const remove = () => confirm(inText`Remove ${name}`, 'Its address takes no more deliveries. Its runs stay.', 'Remove it', async () => {
    if (await frame.act(inText`${name} is removed`, 'DELETE', pathOf(name))) go(address('triggers'))
  })
  return {
    title: name,
    close() {
      known.close()
      form?.close()
    },
    view() {
      if (known.isGone) return [h('h1', {}, name), h('p', {}, 'There is no such webhook. ', link(address('triggers'), 'All triggers'))]
      if (!known.value) return h('p', { class: 'quiet' }, 'One moment …')
      if (isChanged) return [h('div', { class: 'title' }, h('h1', {}, 'Change ', h('bdi', {}, name))), (form ??= webhookForm(frame, known.value, handOn)).view()]
      const { webhook, source } = known.value
      return [
        h('div', { class: 'title' }, h('h1', {}, 'Webhook ', h('bdi', {}, name)), may('editor') && h('div', { class: 'actions' },
          link(address(['triggers', name], { edit: 1 }), 'Change', { class: 'button' }), h('button', { on: { click: remove } }, 'Remove'))),
        saved && findingList(saved.warnings, null),
        h('div', { class: 'columns' },
          h('div', {},
            saved?.secret && h('section', { key: 'secret', class: 'sheet', 'aria-label': 'Its secret' }, h('h2', {}, 'Its secret'),
              h('p', {}, 'Give it to the sender, with the address below. It is not shown again.'), once(saved.secret, frame)),
            h('section', { key: 'settings', class: 'sheet', 'aria-label': 'Settings' }, h('h2', {}, 'Settings'), settingsOf(webhook, source)),
            source.definition && h('section', { key: 'text' }, editor({ id: 'webhook-text', label: 'Its definition', text: source.definition }))),
          h('section', { 'aria-label': 'Deliveries' }, deliveriesOf(webhook))),
      ]
    },
  }
}

/** @param {string[]} texts */
export const labels = (texts) => texts.length > 0 && texts.map((text) => h('span', { class: 'label' }, text))

/** @param {Webhook} webhook */
export const whatRuns = ({ action, definition }) => (action ? link(address(['actions', action]), h('bdi', {}, action)) : h('bdi', {}, definition ?? 'a definition of its own'))

/** @param {Webhook} webhook @param {Source} source */
const settingsOf = (webhook, source) => facts([
  ['Address', h('code', {}, location.origin + base + webhook.path)],
  ['Runs', whatRuns(webhook)],
  ['From the payload', labels(Object.entries(webhook.inputs).map((pair) => pair.join(' = ')))],
  ['Fixed inputs', labels(source.with.split('\n').filter(Boolean))],
  ['Events', labels(webhook.events) || 'all'],
  ['Only when', labels(conditionLines(webhook.when))],
  ['Only if changed', labels(webhook.changes)],
  ['Repeats', `are recognised for ${duration(webhook.window_s * 1000)}`],
  ['Untrusted', typeof webhook.untrusted === 'boolean' ? `${webhook.untrusted ? 'all' : 'none'} of its runs` : labels(conditionLines(webhook.untrusted))],
  ['Set', [time(webhook.changed_at), ' by ', h('bdi', {}, personOf(webhook.owner)), stopped(webhook)]],
])

/** @param {Webhook} webhook */
function deliveriesOf({ deliveries }) {
  if (!deliveries.length) {
    return empty('No recent delivery made a run', h('p', {}, 'Give the address and the secret to the sender. If a delivery makes no run, the answer to it says why.'))
  }
  return table(['Delivery', 'Run', 'State'], deliveries.map(({ at, run }) => h('tr', { key: run.id },
    h('td', {}, time(at)), h('td', {}, link(address(['runs', run.id]), nameOf(run))), h('td', {}, stateMark(run.state)))))
}
