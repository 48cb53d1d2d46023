// @ts-check
// How many runs of the project wait for a person. They are read once, and then followed in the stream of events.

import { get } from '../api.js'
import { live } from '../live.js'

const COUNT_MAX = 99

/** @type {Set<string>} */
let ids = new Set()
/** @type {Map<string, boolean>?} What the stream has told since the read began that is on its way. */
let told = null
let hasMore = false
let isKnown = false
let changed = () => {}

export const waitingRuns = {
  /** Such as "3" or "99+"; null if none waits. */
  count: () => (ids.size === 0 ? null : `${Math.min(ids.size, COUNT_MAX)}${hasMore || ids.size > COUNT_MAX ? '+' : ''}`),
  /** @param {() => void} listener */
  onChange(listener) { changed = listener },
}

async function load() {
  const mine = (told = new Map())
  isKnown = true
  /** @type {{items: {id: string, awaits_person?: boolean}[], next: string?}?} */
  const page = await get('/runs', { waiting: 'true', limit: COUNT_MAX }).catch(() => null) // the page says what is wrong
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
