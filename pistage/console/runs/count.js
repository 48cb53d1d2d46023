// @ts-check
// Counts the project's runs that are waiting for a user. They are loaded once, then tracked through the event stream.

import { get } from '../api.js'
import { live } from '../live.js'

const COUNT_MAX = 99

/** @type {Set<string>} */
let ids = new Set()
/** @type {Map<string, boolean>?} The changes that the event stream has reported during the current request. */
let told = null
let hasMore = false
let isKnown = false
let changed = () => {}

export const waitingRuns = {
  /** Return a count such as "3" or "99+", or null if no run is waiting. */
  count: () => (ids.size === 0 ? null : `${Math.min(ids.size, COUNT_MAX)}${hasMore || ids.size > COUNT_MAX ? '+' : ''}`),
  /** @param {() => void} listener */
  onChange(listener) { changed = listener },
}

async function load() {
  const mine = (told = new Map())
  isKnown = true
  /** @type {{items: {id: string, awaits_person?: boolean}[], next: string?}?} */
  // the page reports errors itself
  const page = await get('/runs', { waiting: 'true', limit: COUNT_MAX }).catch(() => null)
  if (mine !== told) return
  told = null
  isKnown = page !== null
  if (!page) return
  ids = new Set(page.items.filter((run) => run.awaits_person).map(({ id }) => id))
  hasMore = page.next !== null && ids.size === page.items.length
  for (const [id, isWaiting] of mine) ids[isWaiting ? 'add' : 'delete'](id)
  changed()
}

/** @param {string} id @param {boolean} isWaiting */
function note(id, isWaiting) {
  told?.set(id, isWaiting)
  if (ids.has(id) === isWaiting) return
  ids[isWaiting ? 'add' : 'delete'](id)
  if (hasMore && !told && ids.size < COUNT_MAX) load()
  changed()
}

live.on('status', () => { if (live.isConnected && !isKnown) load() })
live.on('reset', () => { if (live.isConnected) load() })
live.on('run', (/** @type {{id: string, awaits_person?: boolean}} */ run) => note(run.id, Boolean(run.awaits_person)))
live.on('removed', (/** @type {{kind: string, id: string}} */ { kind, id }) => { if (kind === 'run') note(id, false) })
