// @ts-check
// Favorite pipelines, which this browser stores for each user and project.

import { me } from '../access.js'
import { get } from '../api.js'
import { h } from '../dom.js'
import { inText } from '../marks.js'
import { project } from '../router.js'
import { settings } from '../settings.js'

const COUNT_MAX = 50
const QUERY_CHARS_MAX = 4000 // servers limit the length of a URL

const setting = () => `favorites ${project() ?? 'default'} ${me()?.owner ?? ''}`

/** @returns {string[]} */
export function favorites() {
  try {
    return JSON.parse(settings.get(setting())).filter((/** @type {unknown} */ name) => typeof name === 'string')
  } catch {
    return [] // nothing is stored
  }
}

/**
 * Fetch the statistics of the favorites that still exist.
 * @param {AbortSignal} signal @returns {Promise<import('../pipelines/figures.js').Pipeline[]>}
 */
export async function loadFavorites(signal) {
  /** @type {string[][]} */
  const batches = []
  for (const name of favorites()) {
    const last = batches.at(-1)
    if (last && encodeURIComponent([...last, name].join('&name=')).length < QUERY_CHARS_MAX) last.push(name)
    else batches.push([name])
  }
  const pages = await Promise.all(batches.map((name) => get('/statistics', { name, existing: true, limit: COUNT_MAX }, { signal })))
  return pages.flatMap(({ items }) => items)
}

/** @param {string} name @param {import('../listed.js').Frame} frame */
export function star(name, frame) {
  const isFavorite = favorites().includes(name)
  const toggle = () => {
    const others = favorites().filter((one) => one !== name)
    // Refusing instead would let favorites that were removed, and so have no row, use up the limit for good.
    if (!isFavorite && others.length >= COUNT_MAX) frame.say(inText`The limit is ${COUNT_MAX} favorites, so the oldest was removed: ${others.shift()}`)
    settings.set(setting(), JSON.stringify(isFavorite ? others : [...others, name]))
  }
  return h('button', { class: 'plain star', 'aria-pressed': isFavorite, 'aria-label': inText`Favorite: ${name}`, title: 'Favorite', on: { click: toggle } },
    h('svg', { class: 'icon', viewBox: '0 0 16 16', 'aria-hidden': 'true' }, h('path', { d: 'M8 1.8l1.9 4 4.3.6-3.1 3 .7 4.3L8 11.7l-3.8 2 .7-4.3-3.1-3 4.3-.6z' })))
}
