// The tasks and steps of a run beside its output: their states, and which of them is shown.

import { h } from '../dom.js'
import { address, link } from '../router.js'
import { inOrder } from '../run/choice.js'
import { hasFailed, stateIcon, wordOf } from '../states.js'

const STEPS_OF = 30 // tasks: of more, only the steps of the chosen one are listed

// Every failed step of the last attempt of its task, as what the address of its output says.
export function failuresOf(run) {
  return run.tasks.flatMap((task) => {
    const attempt = task.attempts.at(-1)
    const failed = attempt?.steps.filter(({ state }) => hasFailed(state)) ?? []
    if (!failed.length && hasFailed(task.state) && attempt) return [{ task: task.name }]
    return failed.map((step) => ({ task: task.name, step: step.id, attempt: attempt.number }))
  })
}

export function stepList(run, shown, keep) {
  const entry = (selection, state, text, isHere, props) => h('li', props,
    link(address(['runs', run.id, 'log'], { ...keep, ...selection }), [stateIcon(state), h('bdi', { title: text }, text), h('span', { class: 'unseen' }, wordOf(state))], {
      'aria-current': isHere ? 'true' : null,
    }))
  const hasAll = run.tasks.length <= STEPS_OF
  return h('ul', { class: 'log-steps' },
    entry({}, run.state, 'Everything', !shown.task),
    inOrder(run.tasks).map((task) => {
      const isOpen = hasAll || shown.task === task.name
      return [
        entry({ task: task.name }, task.state, task.name, shown.task === task.name && !shown.step && !shown.attempt, { key: task.name }),
        isOpen && task.attempts.map((attempt) => [
          task.attempts.length > 1 && entry({ task: task.name, attempt: attempt.number }, attempt.state, `attempt ${attempt.number}`,
            isShown(shown, task, attempt) && !shown.step, { key: attempt.id, class: 'attempt' }),
          (task.attempts.length === 1 || attempt === task.attempts.at(-1) || isShown(shown, task, attempt)) &&
            attempt.steps.map((step) => entry({ task: task.name, attempt: attempt.number, step: step.id }, step.state, step.name || `step ${step.id}`,
              isShown(shown, task, attempt) && shown.step === step.id, { key: `${attempt.id}/${step.id}`, class: 'step' })),
        ]),
      ]
    }))
}

// A step without an attempt is that of every attempt, which the last one stands for.
const isShown = (shown, task, attempt) => shown.task === task.name &&
  (shown.attempt ? String(attempt.number) === shown.attempt : Boolean(shown.step) && attempt === task.attempts.at(-1))
