// Why a task is in its state, in words: what it waits for, how its attempts ended, who cancelled it.

import { apart, inText } from '../marks.js'
import { plain } from '../said.js'
import { isOver } from '../states.js'
import { duration, moment } from '../time.js'
import { bytes } from '../units.js'
import { personOf } from './starter.js'

const since = (from, now) => duration(now - moment(from))

// Lines of text from an item of `GET /runs/{id}/why`.
export function explain(task, now = Date.now()) {
  return [stateLine(task, now), absentAgentLine(task.running, now), ...waitingLines(task.waiting), ...task.attempts.flatMap((attempt) => retryLines(attempt, task)), cancelledLine(task)].filter(Boolean)
}

function stateLine({ state, reason, needs, running, waiting, approval }, now) {
  if (state === 'pending' && !approval) {
    const open = needs.filter((need) => (reason ? !isOver(need.state) : need.state !== 'succeeded')).map((need) => inText`${need.task} (${need.state})`)
    return open.length ? `Waiting for ${open.join(', ')}.` : reason ? sentence(reason) : 'About to be queued.'
  }
  if (running) {
    const where = inText`${running.agent_name ?? running.agent_id}, attempt ${running.attempt}`
    if (reason) return `Waiting on ${where}, for ${since(running.since, now)}. ${sentence(reason)}`
    return running.is_accepted ? `Running on ${where}, for ${since(running.since, now)}.` : `Assigned to ${where}, ${since(running.since, now)} ago.`
  }
  if (waiting) {
    const begun = now - moment(waiting.since)
    const until = waiting.until ? `; times out in ${duration(moment(waiting.until) - now)}` : ''
    return begun < 0 ? `Retrying in ${duration(-begun)}${until}.` : `${waiting.holds.length ? 'Queued' : 'Waiting for an agent'} for ${duration(begun)}${until}.`
  }
  return reason ? sentence(reason) : ''
}

function absentAgentLine(running, now) {
  if (!running?.waits_until) return ''
  const left = duration(Math.max(0, moment(running.waits_until) - now))
  return `The agent is not connected. The task waits ${left} more for it, and then the attempt is lost.`
}

const NAMED = 20
const listed = (names) => names.slice(0, NAMED).map(apart).join(', ') + (names.length > NAMED ? ` and ${names.length - NAMED} more` : '')

// What it lacks: first on all agents, then on each; agents with the same reasons share a line.
function waitingLines(waiting) {
  if (!waiting) return []
  const { holds, turn, agents, other_agents: others, is_placeable: isPlaceable } = waiting
  const alike = new Map()
  for (const { name, reasons } of agents) {
    const why = reasons.map((one) => (one === 'draining' ? 'draining, accepts no new tasks' : one)).join(', ') || 'eligible, but other tasks are ahead in the queue'
    alike.set(why, [...(alike.get(why) ?? []), name])
  }
  return [
    ...holds.map(sentence),
    turn && `Position ${turn.place} of ${turn.count} in the queue${turn.behind ? inText`, behind tasks of ${turn.behind}` : ''}.`,
    ...Array.from(alike, ([why, names]) => `${listed(names)}: ${apart(why)}.`),
    others ? sentence(others) : !agents.length && 'No agents are registered.',
    agents.length > 0 && !isPlaceable && 'No registered agent meets this task’s requirements.',
  ]
}

function retryLines({ number, reason, state, failure, retried_at: retried, is_returned: isReturned, memory_bytes_then: memory }, task) {
  if (!retried) return []
  const more = memory ? `, with ${bytes(memory)} of memory` : ''
  const returned = failure === 'pull' ? 'Postponed' : 'Moved'
  return [`${isReturned ? returned : 'Retried'} after attempt ${number}${more}${reason === task.reason ? '' : inText`: ${plain(reason || state)}`}.`]
}

function cancelledLine({ cancelled, reason }) {
  if (!cancelled) return null
  const what = cancelled.of === 'run' ? 'The run' : 'The task'
  const because = cancelled.reason && cancelled.reason !== reason ? inText`: ${cancelled.reason}` : ''
  return `${what} was cancelled${cancelled.by ? inText` by ${personOf(cancelled.by)}` : ''}${because}.`
}

export function sentence(given) {
  const text = plain(given)
  return `${apart(`${text.charAt(0).toUpperCase()}${text.slice(1)}`)}${/[.!?…]$/.test(text) ? '' : '.'}`
}

// All that has a log of its own in an attempt: its steps, and then its services.
export const logsOf = (attempt) => [...attempt.steps, ...(attempt.services ?? []).map((one) => ({ ...one, name: `service ${one.name}` }))]

export const hasPrinted = (step) => step.stdout_bytes + step.stderr_bytes > 0

// Why a step has no lines, if more is known than that it has none yet. Other steps may have printed, or an earlier attempt.
export function silenceOf(parts) {
  const { task, attempt, step } = parts
  if (!step || !isOver(step.state) || hasPrinted(step)) return null
  if (!step.started_at) return 'This step did not run.'
  if (!task.attempts.some(({ steps }) => steps.some(hasPrinted))) return 'This task has no logs.'
  return inText`“${step.name}” has no logs${task.attempts.length > 1 ? ` in attempt ${attempt.number}` : ''}.`
}
