// A run in the list.

import { may } from '../access.js'
import { h } from '../dom.js'
import { apart } from '../marks.js'
import { address, goWith, link } from '../router.js'
import { face, sameHead } from '../run/git.js'
import { nameOf, textOf } from '../run/name.js'
import { startedBy } from '../run/starter.js'
import { colourOf, isOver, stateMark, wordOf } from '../states.js'
import { duration, taken, time } from '../time.js'
import { historyBars, msOf } from './history.js'

// `last` are the last runs of its pipeline, for the newest one of them; `longest` is by what its bar is measured;
// `waiting` says why it is queued.
export function runRow(run, { last, longest, isChosen, choose, waiting }) {
  const name = textOf(run)
  const tasks = run.awaits_approval ?? []
  const ofTasks = tasks.join() === 'approval' ? '' : ` of ${tasks.map(apart).join(', ')}` // so a fork's task is called
  const why = run.reason || (tasks.length ? `waits for an approval${ofTasks}` : waiting)
  return h('tr', { key: run.id },
    h('td', {}, may('runner') && h('input', { type: 'checkbox', 'aria-label': `Choose ${name}`, checked: isChosen, on: { change: ({ target }) => choose(run.id, target.checked) } })),
    h('td', {}, stateMark(run.state), !isOver(run.state) && progress(run.task_counts ?? {})),
    h('td', { class: 'name' }, link(address(['runs', run.id]), nameOf(run)),
      run.git && [h('bdi', { class: 'subject' }, run.git.subject), face(run.git)], why && h('span', { class: 'reason' }, why)),
    h('td', {}, startedBy(run)),
    h('td', {}, time(run.created_at)),
    h('td', { class: 'took' }, h('span', {}, taken(run.started_at, run.finished_at)),
      run.started_at && h('span', { class: ['bar', `is-${colourOf(run.state)}`], title: duration(msOf(run)), style: { '--part': msOf(run) / longest } })),
    h('td', { class: 'last' }, last?.length > 1 && [historyBars(run.name, last),
      h('button', { class: 'plain', 'aria-label': `Only ${run.name}`, on: { click: () => goWith({ name: run.name, ...(run.git && sameHead(run.git)) }) } }, 'only these')]))
}

// How many tasks are over, and how the others are.
function progress(counts) {
  const all = Object.values(counts).reduce((sum, count) => sum + count, 0)
  if (all < 2) return null
  const over = Object.entries(counts).reduce((sum, [state, count]) => sum + (isOver(state) ? count : 0), 0)
  const text = Object.entries(counts).map(([state, count]) => `${count} ${wordOf(state)}`).join(', ')
  return h('span', { class: 'progress', title: text }, h('progress', { max: all, value: over, 'aria-label': 'Tasks that are over' }), `${over}/${all}`)
}
