// What can be done with a run: retry, cancel, priority, pin.

import { may } from '../access.js'
import { confirm, dialog } from '../dialog.js'
import { h } from '../dom.js'
import { inText } from '../marks.js'
import { address, go, link } from '../router.js'
import { isOver } from '../states.js'
import { failures } from './choice.js'
import { textOf } from './name.js'

// `changed(run)` takes the run that an action answers with.
export function actionsOf(frame, changed) {
  const act = (said, ...request) => frame.act(said, 'POST', ...request)
  const change = async (...request) => {
    const run = await act(...request)
    if (run) changed(run)
  }

  const actions = {
    // `body` says what: nothing for all of it, {failed: true}, or {from: task}. The page goes on with the new run.
    async retry(run, body) {
      dialog.close()
      const next = await act(`${textOf(run)} is run again`, `/runs/${run.id}/retry`, body)
      if (next) go(address(['runs', next.id]))
    },
    cancel(run) {
      confirm(`Cancel ${textOf(run)}`, 'Its steps are stopped. Those that clean up get their time.', 'Cancel the run',
        () => change(`${textOf(run)} is being cancelled`, `/runs/${run.id}/cancel`))
    },
    cancelTask(run, { name }) {
      confirm(inText`Cancel ${name}`, 'What needs this task is skipped; the rest of the run goes on.', 'Cancel the task',
        () => change(inText`${name} is being cancelled`, `/runs/${run.id}/cancel`, undefined, { task: name }))
    },
    endCleanup(run, task = null) {
      confirm('End the clean-up now', 'Steps that clean up are stopped where they are, and may leave things behind.', 'End it now',
        () => change('The clean-up is being ended', `/runs/${run.id}/cancel`, undefined, { task: task?.name, now: 1 }))
    },
    resume: (run, { name }) => change(inText`${name} is resumed`, `/runs/${run.id}/resume`, { task: name }),
    letFail(run, { name }) {
      confirm(inText`Let ${name} fail`, 'Its container and its workspace are removed, with all that was changed there.', 'Let it fail now',
        () => change(inText`${name} is held no longer`, `/runs/${run.id}/resume`, { task: name, fail: true }))
    },
    pin: (run) => change(run.is_pinned ? 'Not pinned any more' : 'Pinned: its output is kept', `/runs/${run.id}/${run.is_pinned ? 'unpin' : 'pin'}`),
    prioritise(run) {
      const submit = (event) => {
        event.preventDefault()
        const priority = Number(event.target.elements.priority.value)
        dialog.close()
        change(`The priority is ${priority}`, `/runs/${run.id}/priority`, { priority })
      }
      dialog.open('Priority', () => h('form', { class: 'ask', on: { submit } },
        h('label', {}, 'Higher ones go first. It counts for tasks that still wait.',
          h('input', { name: 'priority', type: 'number', min: 0, max: 1000, step: 1, required: true, autofocus: true, value: run.priority })),
        h('button', { class: 'main' }, 'Set it')))
    },
    // Asks what to run again: for a key, which is pressed by mistake more easily than a button.
    askRetry(run, task) {
      const choice = (body, text, isFirst) => h('button', { class: isFirst ? 'main' : '', autofocus: isFirst, on: { click: () => actions.retry(run, body) } }, text)
      const count = failures(run.tasks).length + run.tasks.filter(({ state }) => state === 'cancelled').length
      dialog.open(`Retry ${textOf(run)}`, () => h('p', { class: 'actions' },
        count > 0 && choice({ failed: true }, 'What failed', true),
        choice(undefined, 'All of it', !count),
        task && run.tasks.length > 1 && choice({ from: task.name }, inText`From ${task.name} on`, false)))
    },
  }
  return actions
}

export function actionBar(run, actions) {
  if (!may('runner')) return null
  const button = (text, does, props) => h('button', { key: text, ...props, on: { click: does } }, text)
  const again = link(address('start', { run: run.id }), 'Start again with changes', { key: 'again', class: 'button' })
  const pin = may('editor') && button('Pin', () => actions.pin(run), { 'aria-pressed': run.is_pinned, title: 'Keep its output, whatever the retention says' })
  if (!isOver(run.state)) {
    return h('div', { class: 'actions' },
      run.is_cancelling ? button('End clean-up now', () => actions.endCleanup(run)) : button('Cancel', () => actions.cancel(run)),
      may('editor') && button(`Priority ${run.priority}`, () => actions.prioritise(run)), again, pin)
  }
  const isUndone = run.tasks.some(({ state }) => ['failed', 'lost', 'cancelled'].includes(state))
  return h('div', { class: 'actions' },
    isUndone && button(`Retry what ${failures(run.tasks).length ? 'failed' : 'was cancelled'}`, () => actions.retry(run, { failed: true }), { class: 'main' }),
    button('Retry all', () => actions.retry(run)), again, pin)
}
