// What can be done with a run: retry, cancel, priority, pin.

import { may } from '../access.js'
import { confirm, dialog } from '../dialog.js'
import { h } from '../dom.js'
import { inText } from '../marks.js'
import { address, go } from '../router.js'
import { isOver } from '../states.js'
import { textOf } from './name.js'
import { obstacleOf, rerunButtons, rerunsOf } from './reruns.js'
import { confirmRetry } from './retries.js'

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
      const start = async () => {
        const next = await act(`Retrying ${textOf(run)}`, `/runs/${run.id}/retry`, body)
        if (next) go(address(['runs', next.id]))
      }
      await confirmRetry(run, body, start).catch((error) => { frame.fail(error) })
    },
    cancel(run) {
      confirm(`Cancel ${textOf(run)}`, 'Running steps are stopped. Cleanup steps still run.', 'Cancel run',
        () => change(`Cancelling ${textOf(run)}`, `/runs/${run.id}/cancel`))
    },
    cancelTask(run, { name }) {
      confirm(inText`Cancel ${name}`, 'Tasks that depend on this task are skipped. The rest of the run continues.', 'Cancel this task',
        () => change(inText`Cancelling ${name}`, `/runs/${run.id}/cancel`, undefined, { task: name }))
    },
    endCleanup(run, task = null) {
      confirm('Stop cleanup', 'Cleanup steps are stopped immediately and may leave resources behind.', 'Stop now',
        () => change('Stopping cleanup', `/runs/${run.id}/cancel`, undefined, { task: task?.name, now: 1 }))
    },
    resume: (run, { name }) => change(inText`Resumed ${name}`, `/runs/${run.id}/resume`, { task: name }),
    letFail(run, { name }) {
      confirm(inText`Fail ${name}`, 'The container and the workspace are removed, including any changes made there.', 'Fail now',
        () => change(inText`${name} is no longer paused`, `/runs/${run.id}/resume`, { task: name, fail: true }))
    },
    pin: (run) => change(run.is_pinned ? 'Unpinned' : 'Pinned: the logs are kept', `/runs/${run.id}/${run.is_pinned ? 'unpin' : 'pin'}`),
    prioritise(run) {
      const submit = (event) => {
        event.preventDefault()
        const priority = Number(event.target.elements.priority.value)
        dialog.close()
        change(`Priority set to ${priority}`, `/runs/${run.id}/priority`, { priority })
      }
      dialog.open('Priority', () => h('form', { class: 'ask', on: { submit } },
        h('label', {}, 'Priority of the tasks that have not started (higher starts first)',
          h('input', { name: 'priority', type: 'number', min: 0, max: 1000, step: 1, required: true, autofocus: true, value: run.priority })),
        h('button', { class: 'main' }, 'Save')))
    },
    // Asks what to run again: for a key, which is pressed by mistake more easily than a button.
    askRetry(run, task) {
      const retries = rerunsOf(run, task).filter(({ href }) => !href)
      if (retries.length === 0) return frame.say(obstacleOf(run) || 'This run has nothing to retry.')
      const choice = ({ label, body }, at) => h('button', { class: at === 0 ? 'main' : '', autofocus: at === 0, on: { click: () => actions.retry(run, body) } }, label)
      dialog.open(`Retry ${textOf(run)}`, () => h('p', { class: 'actions' }, retries.map(choice)))
    },
  }
  return actions
}

export function actionBar(run, task, actions) {
  if (!may('runner')) return null
  const button = (text, does, props) => h('button', { key: text, ...props, on: { click: does } }, text)
  const again = rerunButtons(run, task, actions)
  const pin = may('editor') && button('Pin', () => actions.pin(run), { 'aria-pressed': run.is_pinned, title: 'Keep the logs regardless of the retention policy' })
  if (!isOver(run.state)) {
    return h('div', { class: 'actions' },
      run.is_cancelling ? button('Stop cleanup', () => actions.endCleanup(run)) : button('Cancel', () => actions.cancel(run)),
      may('editor') && button(`Priority ${run.priority}`, () => actions.prioritise(run)), again, pin)
  }
  return h('div', { class: 'actions' }, again, pin)
}
