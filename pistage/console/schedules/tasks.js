// @ts-check
// A schedule's grid of tasks by run, with the latest scheduled time on the right. Each cell links to its task.

import { get } from '../api.js'
import { h } from '../dom.js'
import { inText } from '../marks.js'
import { address, link } from '../router.js'
import { textOf } from '../run/name.js'
import { stateIcon, stateMark, wordOf } from '../states.js'
import { textIn } from '../time.js'
import { watched } from '../watched.js'

/**
 * @typedef {{id: string, name: string, number: number, state: string}} Run
 * @typedef {{nominal: string, run: Run, tasks: {name: string, state: string}[], has_more_tasks: boolean}} Column
 */

const ROWS_MAX = 100

/** @param {import('../listed.js').Frame} frame @param {string} path The schedule's API path. */
export function taskGrid(frame, path) {
  /** @type {string[]} */
  const cursors = []
  /** @type {{value: {items: Column[], next: string | null} | null, refresh: () => void, close: () => void}} */
  const known = watched(frame, (/** @type {AbortSignal} */ signal) => get(`${path}/runs`, { cursor: cursors.at(-1) }, { signal }), ['schedule', 'run'])
  /** @param {string} text @param {() => void} move */
  const pager = (text, move) => h('button', { key: text, on: { click: () => { move(); known.refresh() } } }, text)
  return {
    close: known.close,
    /** @param {{timezone: string}} schedule */
    view({ timezone }) {
      const { items = [], next = null } = known.value ?? {}
      return (items.length > 0 || next !== null || cursors.length > 0) && h('section', { key: 'tasks', class: 'sheet days-sheet', 'aria-label': 'Tasks by run' },
        h('h2', {}, 'Tasks by run ', h('span', { class: 'zone' }, timezone)),
        items.length > 0 ? grid(items, timezone) : h('p', { class: 'quiet' }, 'The runs for these times were removed.'),
        (next || cursors.length > 0) && h('p', { class: 'days-legend' },
          next && pager('Earlier runs', () => cursors.at(-1) !== next && cursors.push(next)), cursors.length > 0 && pager('Later runs', () => cursors.pop())))
    },
  }
}

/** @param {Column[]} latestFirst @param {string} zone */
function grid(latestFirst, zone) {
  const tasks = latestFirst.flatMap((column) => column.tasks)
  const names = [...new Set(tasks.map(({ name }) => name))]
  const columns = latestFirst.toReversed().map(({ nominal, run, tasks: own }) =>
    ({ run, time: textIn(nominal, zone), states: new Map(own.map(({ name, state }) => [name, state])) }))
  /** @param {Run} run @param {string?} task @param {string} state @param {string} label */
  const mark = (run, task, state, label) => link(address(['runs', run.id], { task }), stateIcon(state), { 'aria-label': label, title: label })
  return [
    h('div', { class: 'task-grid' }, h('table', {},
      h('thead', {}, h('tr', {}, h('th', { scope: 'col' }, 'Task'), columns.map(({ run, time }) => h('th', { key: run.id, scope: 'col' },
        h('span', { class: 'time' }, time), mark(run, null, run.state, `${textOf(run)}: ${wordOf(run.state)}`))))),
      h('tbody', {}, names.slice(0, ROWS_MAX).map((name) => h('tr', { key: name },
        h('th', { scope: 'row', title: name }, h('bdi', {}, name)),
        columns.map(({ run, time, states }) => {
          const state = states.get(name)
          return h('td', { key: run.id }, state && mark(run, name, state, inText`${name}, ${time}: ${wordOf(state)}`))
        })))))),
    (names.length > ROWS_MAX || latestFirst.some((column) => column.has_more_tasks)) && h('p', { class: 'quiet' }, `Only the first ${ROWS_MAX} tasks are shown.`),
    h('p', { class: 'days-legend' }, [...new Set(tasks.map(({ state }) => state))].sort().map((state) => stateMark(state))),
  ]
}
