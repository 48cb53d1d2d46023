// @ts-check
// Tasks paused on failure ("held"): the failed step's container is kept until a user resumes it or the pause expires.

import { may } from '../access.js'
import { h, inParts } from '../dom.js'
import { inText } from '../marks.js'
import { badge } from '../pieces.js'
import { duration } from '../time.js'
import { personOf } from './starter.js'
import { sentence } from './words.js'

/**
 * @typedef {import('./types.js').Run} Run
 * @typedef {import('./types.js').Task} Task
 * @typedef {{resume: (run: Run, task: Task) => void, letFail: (run: Run, task: Task) => void}} Actions
 */

export const HOLD_S = 1800

/** @type {Record<string, string>} */
const OUTCOMES = { resumed: 'resumed', failed: 'marked as failed', expired: 'timed out', drained: 'agent drained', stopped: 'stopped' }

/**
 * Give a paused task, its last attempt and its paused steps the state `held`. The API reports them as running.
 * @param {Task} task @returns {Task}
 */
export function withHeld(task) {
  const last = task.attempts.at(-1)
  if (!task.holds?.length || !last) return task
  const held = new Set(task.holds.map(({ step }) => step))
  const steps = last.steps.map((step) => (held.has(step.id) ? { ...step, state: 'held' } : step))
  return { ...task, state: 'held', attempts: task.attempts.with(-1, { ...last, state: 'held', steps }) }
}

/**
 * Render the paused steps, the remaining time and the available actions.
 * @param {Run} run @param {Task} task @param {Actions} actions @param {(text: string) => void} say
 */
export function holdView(run, task, actions, say) {
  if (!task.holds?.length) return null
  const left = Math.min(...task.holds.map(({ until }) => Date.parse(until))) - Date.now()
  /** @param {{currentTarget: HTMLElement}} event */
  const copy = ({ currentTarget }) => {
    getSelection()?.selectAllChildren(/** @type {Node} */ (currentTarget.previousSibling))
    say(document.execCommand('copy') ? 'Command copied' : 'Press Ctrl-C to copy') // the Clipboard API requires TLS
  }
  return h('section', { key: 'hold', class: 'callout is-hold', 'aria-label': 'Paused on failure' },
    task.holds.map((hold) => h('p', { key: hold.number }, inParts`“${hold.step_name}” failed. `, hold.reason && h('bdi', {}, sentence(hold.reason)))),
    h('p', {}, 'The task is paused, and its container is kept for another ', h('strong', { class: 'figure' }, duration(left)), '.'),
    may('editor') && h('div', { class: 'actions' },
      h('button', { class: 'main', on: { click: () => actions.resume(run, task) } }, 'Resume'),
      h('button', { on: { click: () => actions.letFail(run, task) } }, 'Fail task'),
      h('p', { class: 'shell' }, h('span', { class: 'quiet' }, 'Open a shell'), h('code', {}, shellCommand(run, task)),
        h('button', { 'aria-label': 'Copy the command', on: { click: copy } }, 'Copy'))))
}

/** @param {Run} run @param {Task} task */
function shellCommand({ name, number, project }, task) {
  const quoted = (/** @type {string} */ word) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`)
  const flags = project === 'default' ? [] : ['--project', project]
  return ['pistage', 'debug', ...flags, ...(name.startsWith('-') ? ['--'] : []), `${name}#${number}/${task.name}`].map(quoted).join(' ')
}

/**
 * Describe how an attempt's last pause ended, or return null if none has ended.
 * @param {import('./types.js').Attempt | undefined} attempt
 */
export function endedHold(attempt) {
  const ended = attempt?.holds?.filter(({ outcome }) => outcome) ?? []
  const last = ended.at(-1)
  if (!last?.outcome) return null
  const times = ended.length > 1 ? ` ${ended.length} times, most recently` : ''
  return `Paused on failure${times}${inText` at “${last.step_name}”: ${OUTCOMES[last.outcome] ?? last.outcome}`}${last.by ? inText` by ${personOf(last.by)}` : ''}.`
}

/**
 * Render the badge of a run in which a debug shell was opened.
 * @param {{debugged?: import('./types.js').Debugged?}} run
 */
export const debuggedBadge = ({ debugged }) => debugged && badge('debugged', 'waiting', `${debuggedText(debugged)} The run gets no bound secrets and writes no caches.`)

/** @param {import('./types.js').Debugged} debugged */
export const debuggedText = ({ by, run, task }) => sentence(inText`a shell was opened in ${`${run}/${task}`} by ${by.map(personOf).join(', ')}`)
