// Which task of a run is shown: the one in the address, or the one that matters most at the moment.

import { hasFailed } from '../states.js'
import { moment } from '../time.js'
import { groupsIn, parentOf } from './groups.js'
import { hasPrinted, logsOf } from './words.js'

// Failed tasks, the first to fail first: it is the cause more often than those after it. Those that may fail come last.
// The failed tasks within a matrix or call stand for it.
export function failures(tasks) {
  const failed = tasks.filter(({ state }) => hasFailed(state))
  const split = new Set(failed.map(parentOf))
  return failed.filter(({ name }) => !split.has(name))
    .toSorted((a, b) => Boolean(a.may_fail) - Boolean(b.may_fail) || moment(a.finished_at) - moment(b.finished_at))
}

// What waits for a person comes before a failure, and that before what goes on by itself.
export function chosenOf(tasks, name) {
  return tasks.find((task) => task.name === name)
    ?? tasks.find(({ state }) => state === 'held')
    ?? tasks.find(({ approval }) => approval?.state === 'waiting')
    ?? failures(tasks)[0]
    ?? tasks.find(({ state, attempts }) => state === 'running' && attempts.length)
    ?? tasks.find(({ state }) => state === 'queued')
    ?? tasks.findLast(({ attempts }) => attempts.length)
    ?? tasks[0]
}

// The task, attempt and step that the query of an address names; for each that it does not, the one to look at first.
export function shownOf(tasks, query) {
  const task = chosenOf(tasks, query.get('task'))
  const asked = (name) => (task?.name === query.get('task') ? query.get(name) : null)
  const attempt = task?.attempts.find(({ number }) => String(number) === asked('attempt')) ?? task?.attempts.at(-1)
  return { task, attempt, step: attempt && (logsOf(attempt).find(({ id }) => id === asked('step')) ?? stepOfNote(attempt)) }
}

// What is held, what failed, what runs, or the last one that printed or began. Of several that failed, some may have
// been allowed to, and others clean up after the one that the attempt names.
function stepOfNote({ steps, failed_step: cause }) {
  const is = (wanted) => steps.find(({ state }) => state === wanted)
  const failed = steps.filter(({ state }) => hasFailed(state))
  return is('held') ?? is('not_yet') ?? failed.find(({ id }) => id === cause) ?? is('running') ?? failed[0]
    ?? steps.findLast(hasPrinted) ?? steps.findLast(({ started_at: at }) => at)
}

// The same as an address and the API name it.
export const selectionOf = ({ task, attempt, step }) => ({
  ...(task && { task: task.name }), ...(step && { step: step.id }), ...(attempt && { attempt: String(attempt.number) }),
})

// Tasks in the order of the run, each matrix or call followed by the tasks within it. It began with the first of them.
export function inOrder(tasks) {
  const members = Map.groupBy(tasks, parentOf)
  const withMembers = (task) => {
    const own = members.get(task.name)?.flatMap(withMembers)
    if (!own) return task
    const [first = null] = own.map(({ started_at: at }) => at).filter(Boolean).sort()
    return [{ ...task, started_at: task.started_at ?? first }, ...own]
  }
  return (members.get(null) ?? []).flatMap(withMembers)
}

// The tasks that remain when calls are closed: those that need attention, and those in or beside the chosen one.
export function withClosedCalls(tasks, chosen) {
  const open = new Set([chosen?.name, chosen && parentOf(chosen)])
  const isNotable = ({ state, attempts, approval }) =>
    hasFailed(state) || state === 'held' || (state === 'running' && attempts.length > 0) || approval?.state === 'waiting'
  return withGroups(tasks, tasks.filter((task) => !task.called_by || open.has(parentOf(task)) || isNotable(task)))
}

function withGroups(tasks, some) {
  const around = groupsIn(tasks)
  const names = new Set(some.flatMap((task) => [task.name, ...around(task)]))
  return tasks.filter(({ name }) => names.has(name))
}

// Of a long list the tasks that are looked for first, in the order of the run: those that failed, run or wait.
export function listedOf(tasks, chosen, count) {
  if (tasks.length <= count) return tasks
  const rank = ({ state }) => (hasFailed(state) || state === 'held' ? 0 : state === 'running' ? 1 : state === 'queued' ? 2 : 3)
  const distance = ({ called_by: call, state }) => (!call ? 0 : call === chosen?.name ? 1 : state === 'pending' ? 3 : 2)
  const listed = tasks.toSorted((a, b) => rank(a) - rank(b) || distance(a) - distance(b)).slice(0, count)
  return withGroups(tasks, chosen ? [...listed, chosen] : listed)
}

// The name `by` places after `name` in `list`, around its end.
export function nextOf(list, name, by = 1) {
  if (!list.length) return undefined
  const at = list.findIndex((task) => task.name === name)
  return list[at < 0 ? 0 : (at + by + list.length) % list.length].name
}
