// @ts-check
// The header of a run page: the run's name, state, commit and starter, and the tabs for its views.

import { h } from '../dom.js'
import { untrusted } from '../pieces.js'
import { address, link } from '../router.js'
import { isOver, shownState, stateMark } from '../states.js'
import { stopOfRun } from '../stops.js'
import { duration, time, tookOf } from '../time.js'
import { inputOf } from './caption.js'
import { failures } from './choice.js'
import { commitOf } from './commit.js'
import { errorList } from './errors.js'
import { debuggedBadge } from './holds.js'
import { nameOf } from './name.js'
import { obstacleOf } from './reruns.js'
import { hitsLine } from './reuse.js'
import { startedBy } from './starter.js'
import { isWithheld, withheldOf } from './withheld.js'
import { sentence } from './words.js'

/**
 * @typedef {import('./types.js').Run & import('./caption.js').Caption & {git: import('./git.js').Git?, created_at: string, queue: string, is_cancelling: boolean,
 *   is_untrusted: boolean, retry_of: string?, retry_of_number?: number?, is_rollback?: boolean, held?: string[], idle_s?: number, idle_since?: string?,
 *   debugged?: import('./types.js').Debugged?, errors?: import('./errors.js').FileError[],
 *   withheld?: import('./withheld.js').Withheld[], retry_obstacle?: import('./reruns.js').Run['retry_obstacle']}} Run
 * @typedef {{name: string, word: string, mark?: unknown}} View
 */

/** @param {Run} run */
export const markOf = (run) => (run.is_cancelling ? stateMark(run.state, 'cancelling') : stateMark(shownState(run)))

/** @param {Run} run */
export const badgesOf = (run) => [untrusted(run), debuggedBadge(run)]

/** @param {Run} run @param {boolean} isGone @param {unknown} buttons */
export function headOf(run, isGone, buttons) {
  const by = h('bdi', {}, starterOf(run))
  const [subject, input] = [run.title || run.git?.subject, inputOf(run)]
  return h('header', { key: 'head', class: 'run-head' },
    h('div', { class: 'title' },
      h('h1', {}, nameOf(run), ' ', markOf(run)),
      badgesOf(run),
      h('p', { class: 'run-subject', title: subject }, subject && h('bdi', {}, subject)),
      buttons),
    h('div', { class: 'run-facts' },
      run.git && commitOf(run.git),
      h('p', {}, 'Started by ', run.retry_of ? link(address(['runs', run.retry_of]), by) : by, ' at ', time(run.created_at),
        run.started_at && `, ${isOver(run.state) ? 'took' : run.idle_since ? 'ran for' : 'running for'} ${tookOf(run)}`,
        run.idle_s ? `, plus ${duration(run.idle_s * 1000)} waiting for approval` : null,
        run.queue !== 'default' && [', in queue ', h('bdi', {}, run.queue)]),
      hitsLine(run.tasks),
      input && h('p', { class: 'run-input' }, h('bdi', {}, input))),
    isGone && h('p', { class: 'callout' }, 'This run has been removed.'),
    reasonOf(run),
    run.stop && stopOfRun(run.stop),
    obstacleOf(run) && h('p', { class: 'callout' }, obstacleOf(run)),
    withheldOf(run),
    warningsOf(run))
}

/** @param {Run} run */
function starterOf(run) {
  if (!run.is_rollback) return startedBy(/** @type {any} */ (run))
  const repeated = run.retry_of_number ? ` that repeats #${run.retry_of_number}` : ''
  return `${startedBy(/** @type {any} */ ({ ...run, retry_of_number: null }))} (rollback${repeated})`
}

/** @param {Run} run */
function reasonOf(run) {
  if (run.errors?.length) return errorList(run.errors, run.git?.file || run.name)
  const isSaidByTask = run.cause?.code === 'task_ended' && failures(run.tasks).length > 0
  return run.reason && !isSaidByTask && h('p', { class: ['callout', run.state === 'failed' && 'is-failure'], tabindex: 0 }, h('bdi', {}, sentence(run.reason)))
}

/** List the warnings about the pipeline file, each with its file and line. @param {Run} run */
function warningsOf({ warnings = [], git, name }) {
  const lines = warnings.filter((one) => !isWithheld(one)).map(({ action, line, message, hint }) =>
    h('p', {}, h('bdi', {}, `Warning: ${action ?? (git?.file || name)}${line ? `:${line}` : ''}: ${message}${hint ? ` (${hint})` : ''}`)))
  return lines.length > 0 && h('section', { class: 'callout is-hold', tabindex: 0, 'aria-label': 'Warnings' }, lines)
}

/** @param {View[]} views @param {string} current @param {(name: string) => string} hrefOf */
export const tabsOf = (views, current, hrefOf) => h('nav', { key: 'views', class: 'neighbouring run-views', 'aria-label': 'Run views' },
  views.map(({ name, word, mark }) => link(hrefOf(name), [word, mark && [' ', mark]], { key: name, 'aria-current': name === current ? 'page' : null })))
