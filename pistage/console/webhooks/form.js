// @ts-check
// The form for adding or editing a webhook. Each field is named after its key in the API request.

import { get, randomKey, send } from '../api.js'
import { createIf } from '../create.js'
import { h } from '../dom.js'
import { editor, editorHint, findingList } from '../editor.js'
import { kept } from '../kept.js'
import { inText } from '../marks.js'
import { address } from '../router.js'
import { saving } from '../saving.js'
import { checking } from '../start/checking.js'
import { FRESH, bodyOf, textsOf } from './settings.js'

/**
 * @typedef {import('./settings.js').Webhook} Webhook
 * @typedef {import('./settings.js').Source} Source
 * @typedef {import('../listed.js').Frame & {fail: (error: unknown) => void}} Frame
 * @typedef {{name: string, secret: string?, warnings: unknown[]}} Saved `secret` is set if the form generated it.
 */

const RUNS = [['action', 'a registered action'], ['definition', 'an inline pipeline']]
const TRUST = [
  ['', 'Select …'], ['forks', 'runs from forks, and events other than pushes and pull requests'], ['all', 'all'],
  ['some', 'runs that match a condition'], ['none', 'none: external contributors cannot trigger this webhook'],
]

export const pathOf = (/** @type {string} */ name) => `/webhooks/${encodeURIComponent(name)}`

/** @param {Frame} frame @param {{webhook: Webhook, source: Source}?} before Null for a new webhook. @param {(saved: Saved) => void} onSaved */
export function webhookForm(frame, before, onSaved) {
  const key = before ? `webhook ${before.webhook.name}` : 'new webhook'
  /** @type {import('./settings.js').Texts} */
  const texts = kept.get(key) ?? (before ? textsOf(before.webhook, before.source) : { ...FRESH })
  let secret = '' // separate from `texts`, which is saved in browser storage
  /** @type {{name: string}[]} */
  let actions = []
  get('/actions').then(({ items }) => { actions = items; frame.draw() }, frame.fail)
  /** @type {{found: {findings: any[]}?, now: () => void, soon: () => void, close: () => void}} */
  const checked = checking(frame, () => ({ definition: texts.definition }))
  if (texts.runs === 'definition') checked.now()

  const save = async () => {
    const name = before?.webhook.name ?? texts.name.trim()
    const body = bodyOf(texts, before)
    // Generate the secret in the browser, so that a lost response cannot lose it.
    const made = (before && !before.webhook.stopped) || secret ? null : randomKey() + randomKey()
    const { warnings } = await send('PUT', pathOf(name), { ...body, secret: made ?? (secret || null) }, {}, createIf(!before))
    onSaved({ name, secret: made, warnings })
    frame.say(inText`Saved ${name}`)
    return address(['triggers', name])
  }
  const saved = saving(frame, key, { does: 'Save', send: save, back: address(before ? ['triggers', texts.name] : 'triggers') })
  /** @param {string} name @param {string} value */
  const set = (name, value) => {
    texts[name] = value
    saved.keep(texts)
    if (texts.runs === 'definition' && (name === 'runs' || name === 'definition')) checked.soon()
    frame.draw()
  }

  return {
    close: checked.close,
    view: () => h('form', { class: 'long-form', autocomplete: 'off', on: { submit: saved.submit } },
      fields(texts, set, { actions, isNew: !before, findings: checked.found?.findings ?? [] },
        { value: secret, on: { input: (/** @type {Typed} */ { target }) => { secret = target.value } } }),
      h('div', { role: 'alert' }, saved.problem()), saved.buttons()),
  }
}

/** @typedef {{target: HTMLInputElement}} Typed */

/**
 * @param {import('./settings.js').Texts} texts @param {(name: string, value: string) => void} set
 * @param {{actions: {name: string}[], isNew: boolean, findings: any[]}} known @param {object} ofSecret The properties of the secret field.
 */
function fields(texts, set, { actions, isNew, findings }, ofSecret) {
  /** @param {string} tag @param {string} name @param {string} label @param {string} hint @param {object} props @param {string[][]} options */
  const field = (tag, name, label, hint, props = {}, options = []) => h('div', { class: 'field', key: name },
    h('label', { for: `webhook-${name}` }, label),
    h(tag, {
      id: `webhook-${name}`, name, value: texts[name], spellcheck: 'false', 'aria-describedby': `webhook-${name}-about`,
      on: { input: (/** @type {Typed} */ { target }) => set(name, target.value) }, ...props,
    }, options.map(([value, word]) => h('option', { key: value, value, selected: value === texts[name] }, word))),
    h('p', { id: `webhook-${name}-about`, class: 'hint' }, hint))
  /** @param {string} name @param {string} label @param {string} hint @param {string} example */
  const lines = (name, label, hint, example) =>
    field('textarea', name, label, hint, { class: 'code', rows: Math.min(12, texts[name].split('\n').length + 1), placeholder: `such as ${example}` })
  /** @param {string} title @param {unknown[]} content */
  const part = (title, ...content) => h('section', { class: 'sheet', 'aria-label': title }, h('h2', {}, title), h('div', {}, content))
  const names = [...new Set([...actions.map(({ name }) => name), texts.action].filter(Boolean))]
  return [
    part('Target',
      isNew && field('input', 'name', 'Name', 'The name becomes part of the webhook’s URL.', { required: true }),
      field('select', 'runs', 'Type', '', {}, RUNS),
      texts.runs === 'action' ? field('select', 'action', 'Action', '', { required: true }, [['', 'Select …'], ...names.map((name) => [name, name])])
        : h('div', { class: 'field', key: 'definition' },
          editor({ id: 'webhook-definition', name: 'definition', label: 'Pipeline file', text: texts.definition, findings, change: (/** @type {string} */ text) => set('definition', text) }),
          editorHint('webhook-definition'), findingList(findings, 'webhook-definition')),
      lines('inputs', 'Inputs from the payload', 'One per line: the input name and its path in the payload.', 'tag = release.tag_name'),
      lines('with', 'Fixed inputs', 'Values for every run, in YAML.', 'stage: production')),
    part('Filters',
      field('input', 'events', 'Events', 'GitHub event names. Leave empty to accept all events.', { placeholder: 'such as push, pull_request' }),
      lines('when', 'Conditions', 'One per line. If a path is listed more than once, any of its values matches.', 'ref = refs/heads/main'),
      lines('changes', 'Changed paths', 'One glob pattern per line. A push must change a matching file.', 'docs/**/*.md'),
      field('input', 'window_s', 'Deduplication window', 'A delivery that is repeated within this time does not start a second run. From 1m to 7d.', { required: true })),
    part('Security',
      field('select', 'trust', 'Untrusted runs', 'These runs get only secrets that allow untrusted runs.', { required: true }, TRUST),
      texts.trust === 'some' && lines('untrusted', 'Untrusted when', 'One condition per line. A run is also untrusted if the path is missing from its payload.', 'sender.type = Bot'),
      field('input', 'secret', 'Secret', isNew ? 'The sender signs requests with this secret. Leave empty to generate a secret, which is shown once.' : 'The sender signs requests with this secret. Leave empty to keep the current secret (a stopped webhook gets a new one).',
        { type: 'password', autocomplete: 'new-password', minlength: 16, ...ofSecret })),
  ]
}
