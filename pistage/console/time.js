// The only place that writes times and durations, in the viewer's zone or in UTC, as they chose.

import { h } from './dom.js'
import { settings } from './settings.js'

const isUtc = () => settings.get('zone') === 'utc'
const MINUTE_MS = 60_000
const formats = new Map() // by time zone
let ownZone = null
const two = (number) => String(number).padStart(2, '0')

// A moment as the API gives it (RFC 3339, or milliseconds) as milliseconds; null stays null.
export const moment = (value) => (value === null || value === undefined ? null : typeof value === 'number' ? value : Date.parse(value))

// What the viewer's clocks show then, as 2026-01-02T03:04:05.678Z. A list has hundreds of times, for which `Intl` is slow.
function shown(value) {
  const at = moment(value)
  return new Date(isUtc() ? at : at - new Date(at).getTimezoneOffset() * MINUTE_MS).toISOString()
}

export const day = (value) => shown(value).slice(0, 10)

export const clock = (value, { hasMs = false } = {}) => shown(value).slice(11, hasMs ? 23 : 19)

export const zoneName = () => (isUtc() ? 'UTC' : (ownZone ??= Intl.DateTimeFormat().resolvedOptions().timeZone))

export const text = (value) => `${day(value)} ${clock(value)}`

// A moment in a zone that somebody else chose, such as that of a schedule, with the day of the week.
export function textIn(value, zone) {
  const { weekday, year, month, day: date, hour, minute, second } = partsIn(zone, moment(value))
  return `${weekday} ${year}-${month}-${date} ${hour}:${minute}${second === '00' ? '' : `:${second}`}`
}

function partsIn(zone, at) {
  if (!formats.has(zone)) {
    const date = { weekday: 'short', year: 'numeric', month: '2-digit', day: '2-digit' }
    const time = { hour: '2-digit', minute: '2-digit', second: '2-digit', hourCycle: 'h23' }
    formats.set(zone, new Intl.DateTimeFormat('en-GB', { ...date, ...time, timeZone: zone }))
  }
  return Object.fromEntries(formats.get(zone).formatToParts(at).map(({ type, value }) => [type, value]))
}

// How far the viewer's clocks are from UTC then: UTC+1, UTC+5:30. The name of their zone takes long to find out.
function distance(value) {
  const ahead = isUtc() ? 0 : -new Date(moment(value)).getTimezoneOffset()
  const minutes = Math.abs(ahead)
  return `UTC${ahead ? `${ahead < 0 ? '−' : '+'}${Math.floor(minutes / 60)}${minutes % 60 ? `:${two(minutes % 60)}` : ''}` : ''}`
}

export const zonedClock = (value) => `${clock(value)} ${distance(value)}`

const element = (value, props, ...content) => h('time', { datetime: new Date(moment(value)).toISOString(), title: `${day(value)} ${zonedClock(value)}`, ...props }, content)

// A moment for people: the time of day and its zone, with the date unless that is today.
export function time(value, props) {
  if (moment(value) === null) return null
  return element(value, props, day(value) === day(Date.now()) ? clock(value) : text(value), ' ', h('span', { class: 'zone' }, distance(value)))
}

// The same in a zone that somebody else chose.
export const timeIn = (value, zone) => element(value, {}, textIn(value, zone), ' ', h('span', { class: 'zone' }, zone))

// For lists: "5m ago", which is the same in every zone. All of it when one points at it.
export function since(value) {
  if (moment(value) === null) return null
  return element(value, {}, Math.abs(Date.now() - moment(value)) < MINUTE_MS ? 'now' : ago(value))
}

const UNITS = [[86_400, 'd'], [3600, 'h'], [60, 'm'], [1, 's']]

// How long something took, in its two largest units: 0.42s, 2.6s, 49s, 1m 15s, 2h 5m, 90d.
export function duration(ms) {
  if (ms === null || ms === undefined || Number.isNaN(ms)) return ''
  const exact = Math.max(0, ms) / 1000
  if (exact < 9.95) return `${Number(exact.toFixed(exact < 1 ? 2 : 1))}s`
  const seconds = Math.round(exact)
  const at = UNITS.findIndex(([size]) => seconds >= size)
  const [[size, unit], [smaller, next] = [1, '']] = UNITS.slice(at)
  const rest = Math.floor((seconds % size) / smaller)
  return `${Math.floor(seconds / size)}${unit}${rest ? ` ${rest}${next}` : ''}`
}

// How long something with a beginning and perhaps an end has taken.
export function taken(from, to) {
  return from ? duration((to ? moment(to) : Date.now()) - moment(from)) : ''
}

// The same for a run, without the time in which it only waited for approvals.
export function tookOf(run) {
  const { started_at: from, finished_at: to, idle_since: idleSince, idle_s: idle = 0 } = run
  return from ? duration((moment(to ?? idleSince) ?? Date.now()) - moment(from) - idle * 1000) : ''
}

// How long ago something was, or in how long it will be, in its largest unit: "5m ago", "in 2h".
export function ago(value) {
  const away = Math.round((moment(value) - Date.now()) / 1000)
  const [size, unit] = UNITS.find(([least]) => Math.abs(away) >= least) ?? UNITS.at(-1)
  const far = `${Math[away > 0 ? 'round' : 'floor'](Math.abs(away) / size)}${unit}`
  return away > 0 ? `in ${far}` : `${far} ago`
}
