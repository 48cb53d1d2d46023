// The tasks and steps of a run beside its output: their states and durations, and which of them is shown.

import { h } from '../dom.js'
import { link } from '../router.js'
import { listedOf, withClosedCalls } from '../run/choice.js'
import { groupsIn, parentOf } from '../run/groups.js'
import { originOf, stateOfTask } from '../run/reuse.js'
import { logsOf } from '../run/words.js'
import { hasFailed, stateIcon, wordOf } from '../states.js'
import { taken } from '../time.js'
import { partsOf, titleOf } from './step.js'

const ROWS_MAX = 18 // with all steps: of a larger run only those of the chosen task are listed
const LISTED = 100 // tasks, until more are asked for

// Every failed step of the last attempt of its task, as what the address of its output says.
export function failuresOf(run) {
  return run.tasks.flatMap((task) => {
    const attempt = task.attempts.at(-1)
    const failed = attempt?.steps.filter(({ state }) => hasFailed(state)) ?? []
    if (!failed.length && hasFailed(task.state) && attempt) return [{ task: task.name }]
    return failed.map((step) => ({ task: task.name, step: step.id, attempt: attempt.number }))
  })
}

// Gives `view(run, shown, props)`, where `shown` is a selection. `hrefOf(selection)` is the address of one.
export function stepList(frame, { hrefOf, hasEverything = false }) {
  let listed = LISTED
  let revealed = null

  // Only when another one is chosen: in between the list is the user's to scroll.
  const reveal = (shown) => (list) => requestAnimationFrame(() => { // once the page around it is drawn
    const [row, key] = [list.querySelector('[aria-current]'), JSON.stringify(shown)]
    if (!row || key === revealed || !list.clientHeight) return
    revealed = key
    const top = row.getBoundingClientRect().top - list.getBoundingClientRect().top
    if (top < 0 || top + row.offsetHeight > list.clientHeight) list.scrollTop += top - list.clientHeight / 2
  })

  return (run, shown, props) => {
    const chosen = partsOf(run, shown)
    const open = run.tasks.length <= ROWS_MAX ? run.tasks : withClosedCalls(run.tasks, chosen.task)
    const tasks = listedOf(open, chosen.task, listed)
    const [around, groups] = [groupsIn(run.tasks), new Set(run.tasks.map(parentOf))]
    const within = Map.groupBy(run.tasks.filter((task) => task.called_by && !groups.has(task.name)).flatMap(around), (name) => name)
    const isAllOpen = run.tasks.reduce((rows, { attempts }) => rows + 1 + (attempts.at(-1)?.steps.length ?? 0), 0) <= ROWS_MAX
    return h('nav', { 'aria-label': 'Tasks and steps', update: reveal(shown), ...props },
      h('ul', { class: 'log-steps' },
        hasEverything && h('li', { key: '' }, rowView(hrefOf({}), run, 'All tasks', !shown.task)),
        tasks.map((task) => taskView(task, { shown, chosen, hrefOf, isOpen: isAllOpen || task === chosen.task, depth: around(task).length, size: within.get(task.name)?.length }))),
      open.length > tasks.length && h('p', { class: 'quiet' }, `${tasks.length} of ${open.length} ${within.size ? 'rows' : 'tasks'} `,
        h('button', { on: { click: () => { listed += 5 * LISTED; frame.draw() } } }, 'Show more')))
  }
}

function taskView(task, { shown, chosen, hrefOf, isOpen, depth, size }) {
  const { name, attempts, called_by: call } = task
  const label = (call ? name.slice(call.length + 1) : name) + (size ? ` (${size} ${size === 1 ? 'task' : 'tasks'})` : '')
  const isChosen = task === chosen.task
  const isAttemptShown = isChosen && !chosen.step && Boolean(shown.attempt) && attempts.length > 1
  // The last attempt comes first; an earlier one shows its steps once it is chosen.
  const rowsOf = (attempt) => [
    attempts.length > 1 && h('li', { key: attempt.number, class: 'attempt' },
      rowView(hrefOf({ task: name, attempt: attempt.number }), attempt, `Attempt ${attempt.number}`, isAttemptShown && attempt === chosen.attempt)),
    (attempt === attempts.at(-1) || attempt === chosen.attempt) && logsOf(attempt).map((step) => h('li', { key: `${attempt.number}/${step.id}`, class: 'step' },
      rowView(hrefOf({ task: name, step: step.id, attempt: attempt.number }), step, titleOf(step), attempt === chosen.attempt && step.id === chosen.step?.id))),
  ]
  return h('li', { key: name, class: ['entry', depth > 0 && 'is-leg', isChosen && 'is-chosen'], style: depth > 1 ? { marginLeft: `${0.3 + 0.8 * depth}rem` } : {} },
    rowView(hrefOf({ task: name }), task, label, isChosen && !chosen.step && !isAttemptShown),
    isOpen && attempts.length > 0 && h('ul', {}, attempts.toReversed().map(rowsOf)))
}

function rowView(href, work, text, isHere) {
  const { state, started_at: from, finished_at: to, approval } = work
  const note = approval?.state === 'waiting' ? 'needs approval' : state === 'held' ? 'paused' : null
  return link(href, [
    stateIcon(stateOfTask(work)), h('bdi', { title: text }, text), h('span', { class: 'unseen' }, wordOf(state)),
    h('span', { class: ['figure', note ? 'is-waiting' : 'quiet'] }, note ?? (state === 'skipped' ? '' : originOf(work) || taken(from, to))),
  ], { 'aria-current': isHere ? 'true' : null })
}
