// @ts-check
// Charts of recent runs, with the newest on the right: colored marks for states, or bars for durations.

import { h } from '../dom.js'
import { address, go } from '../router.js'
import { colourOf, shownState, wordOf } from '../states.js'
import { day } from '../time.js'
import { lasting } from './figures.js'

/** @typedef {{id: string, number: number, state: string, created_at?: string, took_s?: number?, is_debugged?: boolean, has_hits?: boolean}} Point */

/**
 * Return a run's state, with a note if it was debugged or reused results.
 * @param {Point} point
 */
export const wordOfRun = (point) => `${wordOf(shownState(point))}${point.is_debugged ? ' (debugged)' : point.has_hits ? ' (reused results)' : ''}`

/**
 * Return the text alternative of a chart.
 * @param {Point[]} points
 */
function inWords(points) {
  const counts = Map.groupBy(points, wordOfRun)
  return `Last ${points.length}: ${Array.from(counts, ([word, some]) => `${some.length} ${word}`).join(', ')}`
}

/**
 * Render one run, which opens on click. Keyboard users reach the same runs through the list of runs.
 * @param {Point} point @param {object} [style]
 */
const mark = (point, style) => h('span', {
  key: point.id, class: ['mark', `is-${point.is_debugged ? 'waiting' : colourOf(shownState(point))}`, (point.has_hits || point.state === 'reused') && 'has-hits'], style,
  title: `#${point.number} ${wordOfRun(point)}${typeof point.took_s === 'number' ? `, ${lasting(point.took_s)}` : ''}`,
  on: { click: () => go(address(['runs', point.id])) },
})

/** @param {Point[]} newestFirst */
export const marks = (newestFirst) => h('div', { class: 'marks', role: 'img', 'aria-label': inWords(newestFirst) },
  newestFirst.toReversed().map((point) => mark(point)))

/**
 * Render a bar chart of durations, scaled to the longest.
 * @param {Point[]} newestFirst @param {string} [size]
 */
export function bars(newestFirst, size) {
  const longest = Math.max(0, ...newestFirst.map(({ took_s: took }) => took ?? 0))
  return h('div', { class: ['bars', size], role: 'img', 'aria-label': `${inWords(newestFirst)}; the longest took ${lasting(longest)}` },
    size !== 'large' && h('div', { class: 'scale' }, h('span', {}, lasting(longest)), h('span', {}, '0')),
    h('div', { class: 'marks' }, newestFirst.toReversed().map((point) => {
      const bar = mark(point, { '--share': (point.took_s ?? 0) / (longest || 1) })
      return size === 'large' ? labelled(point, bar) : bar
    })))
}

/**
 * Render a bar with its duration above it, and its run number and date below.
 * @param {Point} point @param {unknown} bar
 */
const labelled = ({ id, number, created_at: at, took_s: took }, bar) => h('div', { key: id, class: 'labelled' },
  h('span', {}, typeof took === 'number' && lasting(took).replaceAll(' ', '')), bar, h('span', { class: 'below' }, `#${number}`, h('br', {}), at && day(at).slice(5)))
