// @ts-check
// Formats the statistics of a pipeline or a task.

import { h } from '../dom.js'
import { duration, moment } from '../time.js'

/**
 * @typedef {{id: string, number: number, state: string, created_at: string, started_at: string?, finished_at: string?, is_debugged?: boolean,
 *   idle_s?: number, awaits_person?: boolean, has_hits?: boolean}} TimedRun
 * @typedef {{hits: number, misses: number, saved_s: number}} Reuse
 * @typedef {{name: string, success_rate: number?, usual_s: number?, change: number?, reuse?: Reuse?}} Figures
 * @typedef {Figures & {branch: string?, runs: TimedRun[], usual_wait_s: number?, next_at: string?, waiting_runs?: number,
 *   usual_with_hits_s?: number?, repository?: string?, active_at?: string, is_absent?: boolean}} Pipeline
 */

export const NONE = '–'
const CHANGE_MIN = 0.1 // smaller changes are noise

/** @param {Figures} figures */
export const successOf = ({ success_rate: rate }) => (rate === null ? NONE : `${Math.round(rate * 100)}%`)

/** @param {number?} seconds */
export const lasting = (seconds) => (seconds === null ? NONE : duration(seconds * 1000))

/**
 * Render the median duration of runs that reused results. The other statistics exclude these runs.
 * @param {Pipeline} pipeline
 */
export const withHitsOf = ({ usual_with_hits_s: seconds = null }) => seconds !== null && h('div', {}, `${lasting(seconds)} with reuse`)

/** @param {Reuse} reuse */
export const hitsOf = ({ hits, misses }) => `${hits} of ${hits + misses}`

/**
 * Render how the duration of newer runs compares with older ones, or return null if that is unknown.
 * @param {Figures} figures
 */
export function trendOf({ change }) {
  if (change === null) return null
  if (Math.abs(change) < CHANGE_MIN) return h('span', { class: 'quiet' }, 'steady')
  return h('span', { class: change > 0 ? 'is-waiting' : 'is-succeeded', title: 'The newer half of the runs compared with the older half' },
    `${Math.round(Math.abs(change) * 100)}% ${change > 0 ? 'slower' : 'faster'}`)
}

/**
 * Return a run's duration in seconds, excluding waits for approval. Returns null unless the run has finished and either
 * started a task or reused results.
 * @param {TimedRun} run
 */
export const secondsOf = (run) => (run.started_at && run.finished_at ? (Number(moment(run.finished_at)) - Number(moment(run.started_at))) / 1000 - (run.idle_s ?? 0)
  : run.has_hits && run.finished_at ? 0 : null)
