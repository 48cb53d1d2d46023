// @ts-check
// Converts a webhook's settings to the strings of its form fields, and back.

import { Problem } from '../api.js'
import { duration } from '../time.js'

/**
 * @typedef {Record<string, unknown[]>} Conditions The allowed values for each path in a payload.
 * @typedef {object} Webhook As in the API.
 * @property {string} name @property {string} path @property {string} owner @property {string} stopped @property {string} changed_at
 * @property {string?} action @property {string?} definition @property {Record<string, string>} inputs
 * @property {Conditions} when @property {Conditions | boolean} untrusted @property {string[]} events
 * @property {string[]} changes @property {number} window_s
 * @property {{at: string, run: {id: string, name: string, number: number, state: string}}[]} deliveries
 * @typedef {{action: string?, definition: string?, with: string}} Source As in the API.
 * @typedef {Record<string, string>} Texts Field values by request key; `runs` and `trust` select which apply.
 */

const FORKS = { 'pull_request.head.repo.fork': [true] }
/** @type {Record<string, number>} */
const UNITS_S = { s: 1, m: 60, h: 3600, d: 86_400 }

/** @type {Texts} */
export const FRESH = {
  name: '', runs: 'action', action: '', definition: 'name: My pipeline\nimage: alpine\nrun: echo hello\n',
  inputs: '', with: '', events: '', when: '', changes: '', trust: '', untrusted: '', window_s: '1d',
}

/** @param {Webhook} webhook @param {Source} source @returns {Texts} */
export function textsOf({ name, inputs, events, when, changes, untrusted, window_s: windowS }, source) {
  const trust = typeof untrusted === 'boolean' ? (untrusted ? 'all' : 'none') : JSON.stringify(untrusted) === JSON.stringify(FORKS) ? 'forks' : 'some'
  return {
    name, runs: source.action ? 'action' : 'definition', action: source.action ?? '', definition: source.definition ?? FRESH.definition,
    inputs: Object.entries(inputs).map((pair) => pair.join(' = ')).join('\n'), with: source.with,
    events: events.join(', '), when: conditionLines(when).join('\n'), changes: changes.join('\n'),
    trust, untrusted: typeof untrusted === 'boolean' ? '' : conditionLines(untrusted).join('\n'), window_s: duration(windowS * 1000),
  }
}

/** @type {Record<string, (text: string) => unknown>} */
const READERS = {
  inputs: (text) => Object.fromEntries(pairsIn(text)),
  events: (text) => text.split(/[\s,]+/).filter(Boolean),
  when: conditionsIn,
  changes: linesIn,
  untrusted(text) {
    if (!text.trim()) throw new Problem({ code: 'invalid', detail: 'the condition for untrusted runs is missing', hint: 'enter a condition, or select “none”' })
    return conditionsIn(text)
  },
  window_s: secondsIn,
}

/**
 * Build the request body, without the secret. An unedited setting is omitted: the form cannot express every one exactly,
 * and someone else may have changed it. Throws a `Problem` if a field is invalid.
 * @param {Texts} texts @param {{webhook: Webhook, source: Source}?} before
 */
export function bodyOf(texts, before) {
  const old = before && textsOf(before.webhook, before.source)
  const isEdited = (/** @type {string} */ key) => texts[key] !== old?.[key]
  const read = (/** @type {string} */ key) => (isEdited(key) ? READERS[key](texts[key]) ?? null : undefined)
  const untrusted = () => ({ all: true, none: false, forks: FORKS })[texts.trust] ?? READERS.untrusted(texts.untrusted)
  return {
    [texts.runs]: texts[texts.runs], with: isEdited('with') ? texts.with : undefined,
    inputs: read('inputs'), events: read('events'), when: read('when'), changes: read('changes'), window_s: read('window_s'),
    untrusted: isEdited('trust') || isEdited('untrusted') ? untrusted() : undefined,
  }
}

/**
 * Return one line per value. A number also covers its string form, which is omitted.
 * @param {Conditions} conditions
 */
export const conditionLines = (conditions) => Object.entries(conditions).flatMap(([path, values]) => values
  .filter((value) => !values.some((other) => typeof other === 'number' && String(other) === value))
  .map((value) => `${path} = ${typeof value === 'string' && /^[a-z][\w./-]*$/i.test(value) && valuesOf(value)[0] === value ? value : asJson(value)}`))

/**
 * Serialize as JSON, escaping invisible characters such as bidirectional controls.
 * @param {unknown} value
 */
const asJson = (value) => JSON.stringify(value).replace(/[\u200b-\u200f\u202a-\u202e\u2060-\u2069]/g, (mark) => `\\u${mark.charCodeAt(0).toString(16)}`)

/** @param {string} text */
function conditionsIn(text) {
  const byPath = Map.groupBy(pairsIn(text), ([path]) => path)
  return Object.fromEntries(Array.from(byPath, ([path, pairs]) => [path, pairs.flatMap(([, value]) => valuesOf(value))]))
}

/**
 * Parse a value as the CLI does: a number also matches its string form, and a double-quoted value is only a string.
 * @param {string} text
 */
function valuesOf(text) {
  try {
    const value = JSON.parse(text)
    if (typeof value === 'number') return Number.isFinite(value) ? [value, text] : [text]
    return value !== null && typeof value === 'object' ? [text] : [value]
  } catch {
    return [text]
  }
}

/** @param {string} text */
function linesIn(text) {
  return text.split('\n').map((line) => line.trim()).filter(Boolean)
}

/** @param {string} text */
function pairsIn(text) {
  return linesIn(text).map((line) => {
    const at = line.indexOf('=')
    if (at < 1 || line[at + 1] === '=') throw new Problem({ code: 'invalid', detail: `expected NAME = VALUE, not ${line}` })
    return [line.slice(0, at).trim(), line.slice(at + 1).trim()]
  })
}

/** @param {string} text */
function secondsIn(text) {
  const parts = text.replaceAll(' ', '').split(/(?<=[smhd])/)
  if (!parts.every((part) => /^\d{1,9}[smhd]$/.test(part))) throw new Problem({ code: 'invalid', detail: `expected a duration such as 10m or 1d 12h, not ${text}` })
  return parts.reduce((sum, part) => sum + parseInt(part, 10) * UNITS_S[part.slice(-1)], 0)
}
