// @ts-check
// Add or change a webhook. Each key of the request has a field of its name.

import { Problem, get, randomKey, send } from '../api.js'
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
 * @typedef {{name: string, secret: string?, warnings: unknown[]}} Saved `secret` is one that was made here.
 */

const RUNS = [['action', 'a registered action'], ['definition', 'a definition of its own']]
const TRUST = [
  ['', 'choose …'], ['forks', 'those of forks, and all that are neither a push nor a pull request'], ['all', 'all'],
  ['some', 'those that meet a condition'], ['none', 'none: strangers cannot cause a delivery'],
]

export const pathOf = (/** @type {string} */ name) => `/webhooks/${encodeURIComponent(name)}`

/** @param {Frame} frame @param {{webhook: Webhook, source: Source}?} before Null for a new one. @param {(saved: Saved) => void} onSaved */
export function webhookForm(frame, before, onSaved) {
  const key = before ? `webhook ${before.webhook.name}` : 'new webhook'
  /** @type {import('./settings.js').Texts} */
  const texts = kept.get(key) ?? (before ? textsOf(before.webhook, before.source) : { ...FRESH })
  let secret = '' // not with the texts, which the browser keeps
  /** @type {{name: string}[]} */
  let actions = []
  get('/actions').then(({ items }) => { actions = items; frame.draw() }, frame.fail)
  /** @type {{found: {findings: any[]}?, now: () => void, soon: () => void, close: () => void}} */
  const checked = checking(frame, () => ({ definition: texts.definition }))
  if (texts.runs === 'definition') checked.now()

  const save = async () => {
    const name = before?.webhook.name ?? texts.name.trim()
    const body = bodyOf(texts, before)
    if (!before) await refuseIfTaken(name)
    const made = (before && !before.webhook.stopped) || secret ? null : randomKey() + randomKey() // here, so that it is not lost with an answer
    const { warnings } = await send('PUT', pathOf(name), { ...body, secret: made ?? (secret || null) })
    onSaved({ name, secret: made, warnings })
    frame.say(inText`${name} is set`)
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

/** The request would replace that one, and its secret. @param {string} name */
async function refuseIfTaken(name) {
  const known = await get(pathOf(name)).catch((error) => { if (error.code !== 'not_found') throw error })
  if (known) throw new Problem({ code: 'conflict', detail: `there is already a webhook ${name}`, hint: 'choose another name, or change that one' })
}

/** @typedef {{target: HTMLInputElement}} Typed */

/**
 * @param {import('./settings.js').Texts} texts @param {(name: string, value: string) => void} set
 * @param {{actions: {name: string}[], isNew: boolean, findings: any[]}} known @param {object} ofSecret The properties of that field.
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
    part('What it runs',
      isNew && field('input', 'name', 'Name', 'It becomes part of the address that takes the deliveries.', { required: true }),
      field('select', 'runs', 'It runs', '', {}, RUNS),
      texts.runs === 'action' ? field('select', 'action', 'Action', '', { required: true }, [['', 'choose …'], ...names.map((name) => [name, name])])
        : h('div', { class: 'field', key: 'definition' },
          editor({ id: 'webhook-definition', name: 'definition', label: 'Definition', text: texts.definition, findings, change: (/** @type {string} */ text) => set('definition', text) }),
          editorHint('webhook-definition'), findingList(findings, 'webhook-definition')),
      lines('inputs', 'Inputs from the payload', 'One a line: the name of an input, and its path in the payload.', 'tag = release.tag_name'),
      lines('with', 'Fixed inputs', 'The same for each run, in YAML.', 'stage: production')),
    part('Which deliveries make a run',
      field('input', 'events', 'Events', 'As GitHub names them. None means all.', { placeholder: 'such as push, pull_request' }),
      lines('when', 'Only when', 'One condition a line. Of several values for one path, each will do.', 'ref = refs/heads/main'),
      lines('changes', 'Only if a push changes', 'One pattern of files a line.', 'docs/**/*.md'),
      field('input', 'window_s', 'Recognise repeats for', 'A delivery that comes again in this time makes no second run. 1m to 7d.', { required: true })),
    part('Trust',
      field('select', 'trust', 'Which runs are untrusted', 'They get only the secrets that are for untrusted runs.', { required: true }, TRUST),
      texts.trust === 'some' && lines('untrusted', 'Untrusted when', 'One condition a line. A run whose payload lacks the path is untrusted, too.', 'sender.type = Bot'),
      field('input', 'secret', 'Secret', isNew ? 'Senders sign with it. Without one, a secret is made and shown once.' : 'Senders sign with it. Without one, it stays as it is, unless the webhook has stopped.',
        { type: 'password', autocomplete: 'new-password', minlength: 16, ...ofSecret })),
  ]
}
