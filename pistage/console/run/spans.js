// The times of tasks for the timeline: when each waited, was made ready, and ran.

import { moment } from '../time.js'

// `{waiting, starting, running}` stretches of a task as `{kind, state, from, to}` in milliseconds, in their order. It waits
// from the moment when all that it needs is over; `ends` are those moments by name.
export function spansOf(task, ends, begin, now) {
  if (task.kept_from) return [] // it ran in an earlier run
  const ready = task.needs.reduce((latest, need) => Math.max(latest, ends.get(need) ?? begin), begin)
  const spans = []
  const add = (kind, state, from, to) => { if (to > from) spans.push({ kind, state, from, to }) }
  let free = ready
  for (const attempt of task.attempts) {
    if (attempt.is_returned || (task.state === 'queued' && !attempt.finished_at)) continue // it only waited on its agent
    const assigned = moment(attempt.assigned_at) ?? moment(attempt.started_at) ?? free
    const end = moment(attempt.finished_at) ?? now
    const started = moment(attempt.started_at) ?? end
    add('waiting', 'queued', free, assigned)
    add('starting', 'running', assigned, started)
    add('running', attempt.state, started, Math.max(end, started + 1))
    free = end
  }
  if (task.state === 'queued' || task.approval?.state === 'waiting' || (task.state === 'running' && !task.attempts.length)) add('waiting', 'queued', free, now)
  return spans
}

// When each task was over, by name; those that go on are not in it.
export function endsOf(tasks) {
  return new Map(tasks.filter((task) => task.finished_at).map((task) => [task.name, moment(task.finished_at)]))
}

const STEPS = [0.1, 0.2, 0.5, 1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 10_800, 21_600, 43_200]

// Round distances from the beginning for the marks of an axis of `length` ms, about `most` of them.
export function marksOf(length, most) {
  const seconds = length / 1000
  const step = STEPS.find((one) => seconds / one <= most) ?? Math.ceil(seconds / most / 86_400) * 86_400
  return Array.from({ length: Math.ceil(seconds / step) }, (_, at) => at * step * 1000)
}
