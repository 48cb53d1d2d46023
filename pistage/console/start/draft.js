// What is about to be started: where it comes from, what was changed, and what was typed, which survives a reload.

import { get } from '../api.js'
import { kept } from '../kept.js'
import { address } from '../router.js'

const FIRST = ['name: My pipeline', 'image: alpine', 'run: echo hello, world', ''].join('\n')

const plain = (text) => text.replace(/\r\n?/g, '\n')

// A draft is an action or the text of a definition, with the values that were given.
const ofAction = (action, given = {}) => ({ action, text: null, values: new Map(Object.entries(given)), startNode: null })
export const ofText = (text, given = {}) => ({ ...ofAction(null, given), text: plain(text) })

function ofSource(source) {
  const draft = source.action ? ofAction(source.action, source.with) : ofText(source.definition, source.with)
  return { ...draft, startNode: source.start_node, isUntrusted: source.untrusted, commit: source.git?.commit, git: source.git }
}

// The draft that an address asks for: `action`, `run`, `schedule`, `example` or `new`; null if it asks for none.
export async function draftFor(query, options) {
  const typed = stored(query)
  if (typed) return typed
  if (query.has('action')) return ofAction(query.get('action'))
  if (query.has('run')) return ofSource(await get(`/runs/${encodeURIComponent(query.get('run'))}/source`, {}, options))
  if (query.has('schedule')) return ofSource(await get(`/schedules/${encodeURIComponent(query.get('schedule'))}/source`, {}, options))
  if (query.has('example')) {
    const { items } = await get('/examples', {}, options)
    const found = items.find(({ name }) => name === query.get('example'))
    return ofText(found ? found.text : FIRST)
  }
  return query.has('new') ? ofText(FIRST) : null
}

const keyOf = (query) => `start ${query}`

function stored(query) {
  const draft = kept.get(keyOf(query))
  return draft && { ...draft, values: new Map(draft.values) }
}

// Values of the parameters in `secret` stay in the page alone.
export const keep = (query, draft, secret = []) =>
  kept.set(keyOf(query), { ...draft, values: [...draft.values].filter(([name]) => !secret.includes(name)) })
export const forget = (query) => kept.forget(keyOf(query))
// Whether there are changes to drop. Behind a text that was pasted there is nothing.
export const isChanged = (query) => (query.get('new') ?? '1') === '1' && kept.has(keyOf(query))

// An address for a text that was dropped, pasted or opened.
export function addressOfText(text) {
  const to = address('start', { new: Date.now().toString(36) })
  keep(new URL(to, location.href).searchParams, ofText(text))
  return to
}
