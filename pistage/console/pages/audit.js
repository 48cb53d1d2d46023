// @ts-check
// The audit log, newest first: changes, logins, rejected requests and access to secrets.

import { get } from '../api.js'
import { h } from '../dom.js'
import { empty } from '../pieces.js'
import { goWith } from '../router.js'
import { table } from '../table.js'
import { time } from '../time.js'

/**
 * @typedef {{ id: number, at: string, user: string, credential: string, address: string, project: string, action: string,
 *   target: string, details: Record<string, string | number | boolean>, changes?: Change[], outcome: string, count: number }} Row
 * @typedef {{ field: string, before: string | null, after: string | null }} Change
 * @typedef {{ query: URLSearchParams }} Place
 */

const AT_ONCE = 100
const DAY_MS = 86_400_000
const FILTERS = ['user', 'action', 'outcome', 'days']
const OUTCOMES = [['', 'any outcome'], ['done', 'done'], ['refused', 'refused'], ['failed', 'failed']]
const DAYS = [['', 'any time'], ['1', 'last 24 hours'], ['7', 'last 7 days'], ['30', 'last 30 days']]

/**
 * @param {Place} place
 * @param {{ draw: () => void, fail: (error: unknown) => void }} frame
 */
export function open(place, frame) {
  let query = place.query
  /** @type {Row[] | null} */
  let rows = null
  /** @type {string | null} */
  let next = null
  let request = new AbortController()

  /** @param {string | null} cursor */
  const load = async (cursor) => {
    request.abort()
    request = new AbortController()
    const options = { signal: request.signal }
    const days = Number(query.get('days'))
    const wanted = { user: query.get('user'), action: query.get('action'), outcome: query.get('outcome') }
    const since = days > 0 ? Math.max(0, Math.round(Date.now() - days * DAY_MS)) : null
    try {
      const page = await get('/audit', { ...wanted, since, cursor, limit: AT_ONCE }, options)
      rows = [...((cursor && rows) || []), ...page.items]
      next = page.next
    } catch (error) {
      frame.fail(error)
    }
    frame.draw()
  }
  /** @param {SubmitEvent} event */
  const submit = (event) => {
    event.preventDefault()
    const form = new FormData(/** @type {HTMLFormElement} */ (event.target))
    goWith(Object.fromEntries(FILTERS.map((name) => [name, String(form.get(name)).trim()])), { replace: false })
  }
  /** @type {(name: string, label: string) => unknown} */
  const text = (name, label) => h('input', { type: 'search', name, 'aria-label': label, placeholder: label, value: query.get(name) ?? '' })
  /** @type {(name: string, label: string, options: string[][]) => unknown} */
  const choice = (name, label, options) => h('select', { name, 'aria-label': label }, options.map(([value, word]) =>
    h('option', { value, selected: (query.get(name) ?? '') === value }, word)))
  load(null)

  return {
    title: 'Audit log',
    /** @param {Place} to */
    move(to) {
      query = to.query
      load(null)
      return true
    },
    close: () => request.abort(),
    view: () => [
      h('div', { class: 'title' }, h('h1', {}, 'Audit log')),
      h('form', { class: 'filters', role: 'search', on: { submit } },
        text('user', 'User'), text('action', 'Action'), choice('outcome', 'Outcome', OUTCOMES), choice('days', 'Time range', DAYS),
        h('button', { class: 'main' }, 'Filter')),
      rows?.length === 0 && empty('No matching events'),
      rows?.length ? table(['Time', 'User', 'IP address', 'Project', 'Action', 'Target', 'Outcome'], rows.map(rowView), { class: 'audit' }) : null,
      next && h('button', { on: { click: () => load(next) } }, 'Show older events'),
    ],
  }
}

/** @type {(name: string, ...content: unknown[]) => unknown} */
const cell = (name, ...content) => h('td', { 'data-name': name }, ...content)

/** @param {string} text */
const aside = (text) => text && [' ', h('bdi', { class: 'quiet' }, text)]

/** @param {string} tag @param {string | null} value */
const valueView = (tag, value) => (value === null ? h('i', { class: 'quiet' }, 'not set') : h(tag, {}, h('bdi', {}, value)))

/** @param {Change} change */
const changeView = ({ field, before, after }) => h('div', {}, h('dt', {}, h('bdi', {}, field)),
  h('dd', {}, valueView('del', before), h('span', { 'aria-hidden': true }, ' → '), h('span', { class: 'unseen' }, 'changed to '), valueView('ins', after)))

/** @param {Row} row */
function rowView(row) {
  const details = Object.entries(row.details).filter(([name]) => !/^(before|after)\./.test(name)).map(([name, value]) => `${name}=${value}`).join(' ')
  const changes = row.changes ?? [] // an older master sends none
  return h('tr', { key: row.id },
    h('td', {}, time(row.at, {})),
    cell('user', h('bdi', {}, row.user || 'unknown'), h('span', { class: 'reason' }, row.credential)),
    cell('address', row.address),
    cell('project', row.project),
    cell('action', row.action),
    cell('target', row.target ? h('bdi', {}, row.target) : null, aside(details) || null, changes.length > 0 && h('dl', { class: 'changed' }, changes.map(changeView))),
    cell('outcome', row.count > 1 ? `${row.outcome} ${row.count} times` : row.outcome))
}
