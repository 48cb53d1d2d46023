// @ts-check
// Shows what has stopped because its owner lost their role, what will stop when a role lapses, what expires,
// and what an upgrade affects.

import { may, me } from './access.js'
import { get } from './api.js'
import { h } from './dom.js'
import { remedyView } from './remedies.js'
import { address, link } from './router.js'
import { time } from './time.js'
import { watched } from './watched.js'

/**
 * @typedef {object} Stop
 * @property {string} cause @property {string} kind @property {string} name @property {string} user @property {string?} stops_at
 * @property {string} message @property {string} hint @property {import('./remedies.js').Remedy} remedy
 */

const SHOWN = 10
const LOADED = 100 // expiries come first, and must leave room for the other stops
/** @type {Record<string, {noun: string, page: (name: string) => string | string[]}>} */
const KINDS = {
  action: { noun: 'Action', page: (name) => ['actions', name] },
  repository: { noun: 'Repository', page: (name) => ['repositories', name] },
  schedule: { noun: 'Schedule', page: (name) => ['schedules', name] },
  webhook: { noun: 'Webhook', page: (name) => ['triggers', name] },
  after: { noun: 'Downstream trigger', page: () => 'triggers' },
  receiver: { noun: 'Notification channel', page: () => 'triggers' },
  token: { noun: 'Token', page: () => 'tokens' },
}

/**
 * Render the stop of a repository, trigger or notification channel. Older masters send only the text `stopped`.
 * @param {{stop?: Stop?, stopped?: string}} one
 */
export function stopped({ stop, stopped: reason }) {
  if (stop) return h('p', { key: 'stop' }, stopView(stop))
  return Boolean(reason) && h('p', { key: 'stop', class: 'is-failed' }, 'Stopped: ', h('bdi', {}, reason))
}

/**
 * Render the stop of a refused run's repository, beside the run's own reason.
 * @param {Stop} stop
 */
export function stopOfRun({ name, remedy, hint }) {
  return h('p', { key: 'stop', class: 'callout' }, 'The repository ', link(address(['repositories', name]), h('bdi', {}, name), {}),
    ' starts no runs until it has a new owner. ', remedyView(remedy, hint))
}

/**
 * Keep the list of all stops that admins see on the home page.
 * @param {import('./listed.js').Frame} frame
 */
export function watchStops(frame) {
  /** @param {AbortSignal} signal */
  const load = async (signal) => (may('admin') ? get('/stops', { limit: LOADED }, { signal }) : null)
  /** @type {{value: {items: Stop[], next: string?}?, close: () => void}} */
  const known = watched(frame, load, ['action', 'forge', 'repository', 'schedule', 'webhook', 'after', 'notice'])
  const view = () => {
    const { items = [], next = null } = known.value ?? {}
    const expiries = items.filter(({ cause }) => cause === 'expiry')
    const owned = items.filter(({ cause }) => cause === 'role')
    const outdated = items.filter(({ cause }) => cause === 'upgrade')
    const hasMore = (next !== null && outdated.length === 0) || owned.length > SHOWN
    return [
      expiries.length > 0 && section('Needs renewal', expiries.map(expiryLine)),
      owned.length > 0 && section('Needs a new owner', owned.slice(0, SHOWN).map(stopLine),
        hasMore && h('p', { class: 'quiet' }, 'The pages of repositories, schedules and triggers show more.')),
      outdated.length > 0 && section('Affected by the upgrade', outdated.slice(0, SHOWN).map(outdatedLine),
        (next !== null || outdated.length > SHOWN) && h('p', { class: 'quiet' }, h('code', {}, 'pistage doctor'), ' lists all of them.')),
    ]
  }
  return { view, close: known.close }
}

/** @param {string} title @param {...unknown} content */
const section = (title, ...content) => h('section', { key: title, 'aria-label': title },
  h('div', { class: 'title' }, h('h2', {}, title)), content)

/** @param {string} text */
const asSentence = (text) => `${text[0].toUpperCase()}${text.slice(1)}.`

/** @param {Stop} expiry */
function expiryLine({ name, stops_at: at, message, remedy, hint }) {
  return h('p', { key: `${name} ${message}` },
    h('bdi', { class: at === null ? 'is-failed' : 'is-waiting' }, asSentence(message)), ' ', remedyView(remedy, asSentence(hint)))
}

/** @param {Stop} outdated */
function outdatedLine({ kind, name, message, hint }) {
  const { noun, page } = KINDS[kind]
  return h('p', { key: `${kind} ${name}` }, `${noun} `, link(address(page(name)), h('bdi', {}, name), {}), ' ',
    h('bdi', { class: 'is-waiting' }, `${message}.`), ' ', h('bdi', {}, asSentence(hint)))
}

/** @param {Stop} stop */
function stopLine(stop) {
  const { noun, page } = KINDS[stop.kind] ?? { noun: stop.kind, page: () => '' }
  return h('p', { key: `${stop.kind} ${stop.name}` }, `${noun} `, link(address(page(stop.name)), h('bdi', {}, stop.name), {}), '. ', stopView(stop))
}

/** @param {Stop} stop */
function stopView(stop) {
  const isUpcoming = stop.stops_at !== null
  const when = isUpcoming ? ['Stops at ', time(stop.stops_at, {})] : 'Stopped'
  // The owner would take it over with the same role that lapses.
  const isOwn = isUpcoming && stop.user === me()?.owner
  return [
    h('span', { class: isUpcoming ? 'is-waiting' : 'is-failed' }, when, ': ', h('bdi', {}, stop.message), '.'), ' ',
    isOwn ? 'Log in every week, or ask an admin whose role was assigned by hand to become its owner.' : remedyView(stop.remedy, stop.hint),
  ]
}
