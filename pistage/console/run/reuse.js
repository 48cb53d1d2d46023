// @ts-check
// Tasks that did not execute in their run, because they reused an earlier result or a retry kept their result.

import { h } from '../dom.js'
import { address, link } from '../router.js'
import { isOver } from '../states.js'
import { duration } from '../time.js'
import { tasksWithin } from './groups.js'
import { sentence } from './words.js'

/** @typedef {import('./types.js').Task} Task */

/** @param {Task} task */
export const isHit = (task) => Boolean(task.reuse?.is_hit)

/**
 * Return the state to display for a task.
 * @param {Task} task
 */
export const stateOfTask = (task) => (isHit(task) ? 'reused' : task.state)

/**
 * Return the word that replaces the duration of a task that did not execute.
 * @param {Task} task
 */
export const originOf = (task) => task.kept_from && (isHit(task) ? 'reused' : 'kept')

/** @param {Task[]} hits */
export const savedBy = (hits) => duration(hits.reduce((sum, { reuse }) => sum + (reuse?.saved_s ?? 0), 0) * 1000)

/**
 * Check whether the log of `task`, or of all tasks, includes reused lines. These are appended after the run's own lines
 * are complete.
 * @param {import('./types.js').Run?} run @param {string} [task]
 */
export function hasReusedLogs(run, task) {
  const legs = run && task ? tasksWithin(run.tasks, task) : []
  const shown = legs.length ? legs : run?.tasks.filter(({ name }) => !task || name === task) ?? []
  return shown.some(isHit) && shown.every(({ state }) => isOver(state))
}

/**
 * Render the number of reused tasks and the time saved, for the run's header.
 * @param {Task[]} tasks
 */
export function hitsLine(tasks) {
  const hits = tasks.filter(isHit)
  return hits.length > 0 && h('p', {}, `${hits.length} ${hits.length === 1 ? 'task' : 'tasks'} reused, ${savedBy(hits)} saved`)
}

/**
 * Render the run that a task's result comes from, or why no result was reused. Visitors get no reasons.
 * @param {Task} task
 */
export function originView(task) {
  const { name, cause, reuse, kept_from: source } = task
  /** @param {unknown[]} content */
  const callout = (...content) => h('div', { key: 'origin', class: 'callout origin', tabindex: 0 }, h('p', {}, content))
  if (!source) return reuse?.reason && callout(h('bdi', {}, sentence(`not reused: ${reuse.reason}`)))
  const title = cause?.code === 'reused' ? cause.run : 'an earlier run'
  return callout(isHit(task) ? 'Reused from ' : 'Kept from ', link(address(['runs', source], { task: name }), h('bdi', {}, title)),
    isHit(task) && `, which saved ${savedBy([task])}`, '. The logs, artifacts and tests come from that run.')
}
