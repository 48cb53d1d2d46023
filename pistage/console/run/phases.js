// @ts-check
// The phases of finished tasks: their spans on the timeline, the table of their totals, and the critical path.

import { h } from '../dom.js'
import { link } from '../router.js'
import { duration } from '../time.js'

/** @typedef {import('./types.js').Task} Task */

/**
 * Each phase's label, and the kind of span that draws it, in the usual order.
 * @type {Record<string, [string, string]>}
 */
const PHASES = {
  approval: ['approval', 'waiting'],
  waiting: ['waiting', 'waiting'],
  capacity: ['waiting for capacity', 'waiting'],
  setup: ['setup', 'overhead'],
  pull: ['pull', 'pull'],
  container: ['container start', 'overhead'],
  checkout: ['checkout', 'files'],
  downloads: ['downloads', 'files'],
  services: ['services', 'services'],
  engine: ['private engine', 'services'],
  cache_restore: ['cache restore', 'cache'],
  step: ['steps', 'running'],
  paused: ['paused', 'is-waiting'],
  cache_save: ['cache save', 'cache'],
  cleanup: ['cleanup', 'overhead'],
  uploads: ['uploads', 'files'],
  other: ['other', 'overhead'],
}
const TRIVIAL_MS = 100

/** @param {string} name The phase's name, which a newer master may have added. */
const knownAs = (name) => (Object.hasOwn(PHASES, name) ? name : 'other')

/**
 * Add up a task's phases, or only those with the name `only`, in milliseconds.
 * @param {Task} task
 * @param {string} [only]
 */
const totalOf = ({ phases = [] }, only) => phases.reduce((sum, one) => sum + (!only || knownAs(one.name) === only ? 1000 * one.duration_s : 0), 0)

/**
 * Return a finished task's consecutive spans. A step has the state of its attempt.
 * @param {Task} task
 */
export function phaseSpansOf(task) {
  let to = Date.parse(task.finished_at ?? '') - totalOf(task)
  return (task.phases ?? []).map(({ name, duration_s: seconds, step }) => {
    const [from, [label, kind]] = [to, PHASES[knownAs(name)]]
    to += 1000 * seconds
    const attempt = task.attempts.findLast(({ assigned_at: at }) => Date.parse(at ?? '') < (from + to) / 2)
    return { kind, state: attempt?.state ?? task.state, from, to, label: attempt?.steps.find(({ id }) => id === step)?.name ?? label }
  })
}

/**
 * @param {Task[]} path The tasks of the critical path, in order.
 * @param {(selection: {task: string}) => string} hrefOf
 */
export function criticalPathView(path, hrefOf) {
  return h('p', { key: 'critical', class: 'critical-path' }, h('strong', {}, 'Critical path: '),
    path.map((task, at) => h('span', { key: task.name }, at > 0 && ' → ', link(hrefOf({ task: task.name }), h('bdi', {}, task.name)), ` ${duration(totalOf(task))}`)))
}

/**
 * Show the total of each phase of each task. Phases that are trivial in all tasks count as "other".
 * @param {Task[]} tasks
 */
export function phaseTableView(tasks) {
  const rows = tasks.filter((task) => task.phases?.length)
  const names = Object.keys(PHASES).filter((name) => name !== 'other' && rows.some((task) => totalOf(task, name) >= TRIVIAL_MS))
  /** @param {Task} task */
  const cellsOf = (task) => {
    const parts = names.map((name) => totalOf(task, name))
    return [...parts, parts.reduce((rest, ms) => rest - ms, totalOf(task)), totalOf(task)].map((ms) => h('td', {}, ms >= 5 ? duration(ms) : ''))
  }
  return rows.length > 0 && h('div', { key: 'phases', class: 'phases', tabindex: '0', role: 'region', 'aria-label': 'Time by phase' }, h('table', {},
    h('thead', {}, h('tr', {}, ['task', ...names.map((name) => PHASES[name][0]), 'other', 'total'].map((label) => h('th', { scope: 'col' }, label)))),
    h('tbody', {}, rows.map((task) => h('tr', { key: task.name }, h('th', { scope: 'row' }, h('bdi', {}, task.name)), cellsOf(task))))))
}
