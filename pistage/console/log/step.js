// @ts-check
// The details shown around a step's log: its name, its command and its resource usage.

import { may } from '../access.js'
import { get } from '../api.js'
import { h } from '../dom.js'
import { stepsOf } from '../run/plan.js'
import { logsOf, sentence } from '../run/words.js'
import { stateIcon, wordOf } from '../states.js'
import { duration, tookOf } from '../time.js'
import { bytes } from '../units.js'

/**
 * @typedef {import('../run/types.js').Run} Run
 * @typedef {import('../run/types.js').Step} Step
 * @typedef {{task?: import('../run/types.js').Task, attempt?: import('../run/types.js').Attempt, step?: Step}} Parts
 */

const LINES = 3 // lines of a command that are shown until it is expanded
const CHARS = 240

/**
 * Return the selected task, attempt and step. The attempt defaults to the last one.
 * @param {Run?} run @param {import('../run/types.js').Selection} selection @returns {Parts}
 */
export function partsOf(run, selection) {
  const task = run?.tasks.find(({ name }) => name === selection.task)
  const attempt = selection.attempt ? task?.attempts.find(({ number }) => String(number) === selection.attempt) : task?.attempts.at(-1)
  return { task, attempt, step: attempt && logsOf(attempt).find((/** @type {Step} */ { id }) => id === selection.step) }
}

/**
 * Return the step whose log is selected, or undefined if the selection combines several logs.
 * @param {Run?} run @param {import('../run/types.js').Selection} selection
 */
export function soleStepOf(run, selection) {
  const { task, attempt, step } = partsOf(run, { ...selection, task: selection.task ?? (run?.tasks.length === 1 ? run.tasks[0].name : undefined) })
  if (!attempt || (!selection.attempt && task?.attempts.length !== 1)) return undefined
  return selection.step || logsOf(attempt).length !== 1 ? step : logsOf(attempt)[0]
}

/** @param {{id: string, name: string}} step */
export const titleOf = (step) => step.name || `step ${step.id}`

/** @param {Run} run @param {Parts} parts */
export function headingOf(run, { task, step }) {
  const shown = step ?? task ?? run
  const { state } = shown
  const title = step ? titleOf(step) : task ? 'All steps' : 'All tasks'
  return h('p', { class: 'step-name' }, stateIcon(state), h('bdi', { title }, title),
    h('span', { class: 'unseen' }, wordOf(state)), h('span', { class: 'figure quiet' }, tookOf(shown)))
}

/**
 * Return a function that renders a step's command. It loads the plan per task, which visitors may not read.
 * @param {import('../run/types.js').Frame} frame
 */
export function commandsOf(frame) {
  /** @type {Map<string, Map<string, string>>} By task, then by step. */
  const known = new Map()
  let isWhole = false
  /** @param {Run} run @param {string} name */
  async function load(run, name) {
    known.set(name, new Map())
    try {
      const { plan } = await get(`/runs/${run.id}/plan`, { task: name })
      const task = plan.tasks.find((/** @type {{name: string}} */ one) => one.name === name)
      if (task) known.set(name, new Map(stepsOf(task).map(({ id, does }) => [id, visible(does.trimEnd())])))
      frame.draw()
    } catch (error) {
      if (/** @type {{code?: string}} */ (error).code === 'unreachable') known.delete(name)
      frame.miss(error)
    }
  }
  /** @param {Run} run @param {Parts} parts */
  return (run, { task, step }) => {
    if (!task || !step || !may('viewer')) return null
    const name = task.leg_of ?? task.name
    if (!known.has(name)) load(run, name)
    const text = known.get(name)?.get(step.id)
    if (!text) return null
    const lines = text.split('\n')
    const start = lines.slice(0, LINES).join('\n').slice(0, CHARS)
    const toggle = () => { isWhole = !isWhole; frame.draw() }
    return h('div', { key: 'command', class: 'command' },
      h('pre', { tabindex: 0, role: 'region', 'aria-label': 'Command' }, h('bdo', { dir: 'ltr' }, isWhole ? text : start)),
      start !== text && h('button', { class: 'plain', 'aria-expanded': isWhole, on: { click: toggle } },
        isWhole ? 'Show less' : lines.length > LINES ? `Show all ${lines.length} lines` : 'Show all'))
  }
}

/**
 * Spell out bidirectional control characters, so that a command is displayed in the order in which it runs.
 * @param {string} text
 */
const visible = (text) => text.replace(/\p{Bidi_Control}/gu, (mark) => `<U+${mark.charCodeAt(0).toString(16).toUpperCase().padStart(4, '0')}>`)

/**
 * Render a step's image, its cache note, and its resource usage compared with its reservation.
 * @param {Step | undefined} step
 */
export function usageOf(step) {
  const { cpu_s: seconds, memory_bytes: peak, cpus_reserved: cpus, memory_reserved_bytes: memory, hint } = step?.usage ?? {}
  const known = [
    ['Image', step?.image],
    ['CPU time', seconds != null && `${duration(seconds * 1000)}${cpus ? `, with ${cpus} ${cpus === 1 ? 'CPU' : 'CPUs'} reserved` : ''}`],
    ['Peak memory', peak != null && `${bytes(peak)}${memory ? ` of ${bytes(memory)} reserved` : ''}`],
  ].filter(([, value]) => value)
  if (!known.length && !step?.note) return null
  return h('div', { key: 'usage', class: 'usage' },
    known.map(([name, value]) => h('p', { key: name }, h('span', { class: 'quiet' }, name, ' '), h('bdi', {}, value))),
    step?.note && h('p', { key: 'note', class: 'quiet' }, h('bdi', {}, sentence(step.note))),
    hint && h('p', { key: 'hint', class: 'is-waiting' }, h('bdi', {}, sentence(hint))))
}
