// @ts-check
// The fields that say where a secret or a login for pushes is used. Each is named after its key in the API request.

import { may } from '../access.js'
import { get } from '../api.js'
import { h } from '../dom.js'
import { project } from '../router.js'

/**
 * @typedef {import('./values.js').Secret} Secret
 * @typedef {'repositories' | 'environments' | 'branches' | 'tags' | 'actions' | 'agents' | 'approved_by'} ListKey
 * @typedef {Partial<Record<ListKey, string[]>>} Lists
 */

/** @type {ListKey[]} Their names have no spaces, so that one line holds several. */
const PLACES = ['repositories', 'environments']
/** @type {[ListKey, string, string][]} The key, the label and an example. */
const FOLDED = [
  ['branches', 'Restrict to branches of these repositories', 'main or release/*'],
  ['tags', 'Or to tags', 'v*'],
  ['actions', 'Restrict to actions', 'Release'],
  ['agents', 'Restrict to agents with labels', 'zone=prod'],
  ['approved_by', 'Require approval by any of', 'ada, role:admin or group:ops'],
]
const SUGGESTED = 500

/**
 * Return the fields of one form, and a function that reads what the user has changed in them.
 * @param {import('./values.js').Page['frame']} frame
 * @param {{before: Secret | null, suggested: Lists, isLogin: boolean}} subject `suggested` fills in empty fields.
 */
export function restrictions(frame, { before, suggested, isLogin }) {
  /** @type {Lists} */
  const choices = {}
  let isStrict = false
  get('/projects').then(({ items }) => {
    isStrict = items.some((/** @type {any} */ one) => one.name === (project() ?? 'default') && one.is_strict)
    frame.draw()
  }, frame.fail)
  for (const key of may('admin') ? PLACES : []) {
    get(`/${key}`, { limit: SUGGESTED }).then(({ items }) => {
      choices[key] = [...new Set(items.map((/** @type {{name: string}} */ one) => one.name))].map(String)
      frame.draw()
    }, frame.fail)
  }
  const folded = FOLDED.filter(([key]) => !(isLogin && key === 'actions'))
  /** @param {ListKey} key */
  const initial = (key) => (before?.[key].length ? before[key] : suggested[key] ?? [])

  /** @param {ListKey} key @param {string} label @param {string} example */
  const place = (key, label, example) => h('label', { key }, label,
    h('input', { name: key, list: `known-${key}`, value: initial(key).join(' '), placeholder: `such as ${example}`, spellcheck: 'false', 'aria-describedby': 'where-hint' }),
    h('datalist', { id: `known-${key}` }, choices[key]?.map((value) => h('option', { value }))))
  const isOpen = Boolean(before?.untrusted) || folded.some(([key]) => initial(key).length)

  function view() {
    if (!may('admin')) return h('p', { key: 'where', class: 'hint' }, forEditors(isStrict, before))
    return [
      place('repositories', 'Used by the repository', 'shop/prices'),
      place('environments', 'Only in deployments to the environment', 'production'),
      h('p', { key: 'where', id: 'where-hint', class: 'hint' },
        isStrict ? 'If both are empty, no repository gets it. ' : 'If both are empty, all trusted runs get it. ',
        'Separate several names with spaces.'),
      h('details', { key: 'more', open: isOpen }, h('summary', {}, 'More restrictions'),
        folded.map(([key, label, example]) => h('label', { key }, `${label} (one per line)`,
          h('textarea', { name: key, rows: 2, value: initial(key).join('\n'), placeholder: `such as ${example}` }))),
        !isLogin && h('label', { class: 'check' }, h('input', { type: 'checkbox', name: 'untrusted', checked: before?.untrusted }), 'Allow in untrusted runs')),
    ]
  }

  /**
   * Return only what the user has changed. Repeating a field would undo another admin's change, or renew a suspension.
   * @param {Record<string, HTMLInputElement>} fields
   */
  function changes(fields) {
    /** @type {Record<string, unknown>} */
    const body = {}
    if (!may('admin')) return body
    for (const key of [...PLACES, ...folded.map(([name]) => name)]) {
      const items = itemsIn(key, fields[key].value)
      const stored = itemsIn(key, (before?.[key] ?? []).join('\n'))
      if (items.join('\n') !== stored.join('\n')) body[key] = items
    }
    if (body.branches || body.tags) { // the API takes both as one list
      body.branches = itemsIn('branches', fields.branches.value)
      body.tags = itemsIn('tags', fields.tags.value)
    }
    if (!isLogin && fields.untrusted.checked !== Boolean(before?.untrusted)) body.untrusted = fields.untrusted.checked
    return body
  }
  return { view, changes }
}

/** @param {ListKey} key @param {string} text */
function itemsIn(key, text) {
  const separator = PLACES.includes(key) ? /,?\s+/ : /\n/
  return text.split(separator).map((item) => item.trim()).filter(Boolean)
}

/** @param {boolean} isStrict @param {Secret | null} before */
function forEditors(isStrict, before) {
  const rule = 'Only a project admin can choose where it is used.'
  if (before) return rule
  return `${rule} Until then, ${isStrict ? 'no repository gets it' : 'all trusted runs get it'}.`
}
