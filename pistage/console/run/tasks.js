// The chosen task of a run: how it stands and why, what can be done with it, and its output.

import { may } from '../access.js'
import { dialog } from '../dialog.js'
import { h } from '../dom.js'
import { titleOf } from '../log/step.js'
import { remedyView } from '../remedies.js'
import { address, link } from '../router.js'
import { hasFailed, isOver, stateIcon, stateMark, wordOf } from '../states.js'
import { facts } from '../table.js'
import { taken, time } from '../time.js'
import { decisionOf } from './approvals.js'
import { awaitedView } from './awaited.js'
import { selectionOf } from './choice.js'
import { tasksWithin } from './groups.js'
import { endedHold, holdView } from './holds.js'
import { originView, stateOfTask } from './reuse.js'
import { explain, sentence } from './words.js'

const SHOWN = 50 // needs that are named

// `why` is its item of `GET /runs/{id}/why`, once that has come. `approval` is its card, `output()` gives its log.
export function panel({ run, task, attempt, step, why, frame, actions, hrefOf, approval, output }) {
  const legs = tasksWithin(run.tasks, task.name)
  const hasOutput = Boolean(attempt) || legs.some(({ attempts }) => attempts.length)
  const lines = approval || task.state === 'held' || task.kept_from ? [] : reasons(task, attempt, step, why)
  const decision = decisionOf(task.approval)
  const related = relatedTo(run, task, legs, hrefOf)
  const openRelated = () => dialog.open(task.name, () =>
    h('div', { class: 'related', on: { click: ({ target }) => { if (target.closest('a')) dialog.close() } } }, facts(related)))
  return h('section', { key: 'task', class: 'pane task', 'aria-labelledby': 'task-name' },
    h('header', { key: 'head' },
      h('h2', { id: 'task-name' }, h('bdi', { title: task.name }, task.name)), stateMark(stateOfTask(task)),
      h('p', { class: 'quiet' }, attempt && attemptLine(task, attempt)),
      h('div', { class: 'actions' }, buttons(run, task, actions), hasOutput && [
        related.length > 0 && h('button', { key: 'about', 'aria-label': 'About this task', on: { click: openRelated } }, 'About'),
        link(logOf(run, { task, attempt, step }), 'Full log', { key: 'log', class: 'button' }),
      ])),
    holdView(run, task, actions, frame.say),
    approval,
    lines.length > 0 && h('div', { key: 'why', class: ['callout', 'why', hasFailed(task.state) && 'is-failure'], tabindex: 0 },
      lines.map((line) => h('p', {}, h('bdi', {}, line))),
      task.cause?.problem && h('p', {}, remedyView(task.cause.problem.remedy, task.cause.problem.hint)),
      why?.waiting?.remedies?.map(({ remedy, hint }) => h('p', { class: 'hint' }, remedyView(remedy, hint))),
      task.tests?.failed > 0 && h('p', {}, link(hrefOf({ task: task.name, view: 'problems' }), `${task.tests.failed} ${task.tests.failed === 1 ? 'test' : 'tests'} failed`))),
    originView(task),
    awaitedView(task),
    decision && h('div', { key: 'decision', class: 'callout', tabindex: 0 }, decision),
    hasOutput ? output() : h('div', { key: 'related', class: 'related' }, facts([planned(task), ...related])))
}

// The address of the page of the log. That of a step which failed leads to its end, where the error stands.
export function logOf(run, shown) {
  return address(['runs', run.id, 'log'], selectionOf(shown), shown.step && shown.step.state !== 'succeeded' ? 'end' : '')
}

function buttons(run, task, actions) {
  if (!may('runner') || isOver(task.state)) return null
  const button = (text, click) => h('button', { key: text, on: { click } }, text)
  return task.cleanup_until ? button('Stop cleanup', () => actions.endCleanup(run, task)) : button('Cancel task', () => actions.cancelTask(run, task))
}

function attemptLine({ state, attempts }, attempt) {
  return [
    attempts.length > 1 ? `Attempt ${attempt.number} of ${attempts.at(-1).number} on ` : 'On ',
    link(address(['agents', attempt.agent_id]), h('bdi', {}, attempt.agent_name ?? attempt.agent_id)),
    ' at ', time(attempt.started_at ?? attempt.assigned_at),
    attempt.started_at && `, ${attempt.finished_at ? 'took' : state === 'queued' ? 'waiting for' : 'running for'} ${taken(attempt.started_at, attempt.finished_at)}`,
  ]
}

// Until the whole explanation has come, what the run itself says. Then what only the attempt or the step that is shown says.
function reasons(task, attempt, step, why) {
  const fact = task.cause?.problem?.detail // without the command that the reason suggests
  const lines = why && !fact ? explain(why) : [fact || task.reason || task.waiting].filter(Boolean).map(sentence)
  const own = step?.reason ? `“${titleOf(step)}”: ${step.reason}` : attempt?.reason
  const isSaid = !own || [task.reason, ...(why ? task.attempts.map(({ reason }) => reason) : [])].some((said) => said?.includes(step?.reason || own))
  return [...lines, !isSaid && sentence(own), endedHold(attempt), task.may_fail && hasFailed(task.state) && 'This task is allowed to fail, so the run continues.'].filter(Boolean)
}

// Of a task that has not begun.
const planned = ({ steps }) => ['Steps', steps.length > 0 && h('ol', {}, steps.map((step) => h('li', { key: step.id }, h('bdi', {}, titleOf(step)))))]

// As `facts` takes them.
function relatedTo(run, task, legs, hrefOf) {
  const named = (tasks) => tasks.length > 0 && h('span', { class: 'neighbours' },
    tasks.slice(0, SHOWN).map(({ name, state }) =>
      link(hrefOf({ task: name }), [stateIcon(state), h('bdi', {}, name), h('span', { class: 'unseen' }, wordOf(state))], { key: name })),
    tasks.length > SHOWN && `and ${tasks.length - SHOWN} more`)
  const [needs, group] = [new Set(task.needs), task.leg_of ?? task.name]
  const siblings = run.tasks.filter((other) => other.called_by === task.called_by)
  return [
    ['Calls', task.call && h('bdi', {}, task.call)],
    ['Called by', named(run.tasks.filter(({ name }) => name === task.called_by))],
    ['Matrix', values(task.matrix)],
    [legs[0]?.leg_of === task.name ? 'Matrix jobs' : 'Tasks', named(legs)],
    ['Needs', named(siblings.filter(({ name }) => needs.has(name)))],
    ['Needed by', named(siblings.filter((other) => !other.leg_of && other.needs.includes(group)))],
    ['Outputs', task.has_more_outputs ? 'Too large to show here.' : values(task.outputs)],
  ].filter(([, value]) => value)
}

function values(known) {
  const entries = Object.entries(known ?? {})
  return entries.length > 0 && entries.map(([name, value]) => h('p', { key: name },
    h('code', { class: 'value' }, h('bdi', {}, name), ': ', h('bdi', {}, typeof value === 'string' ? value : JSON.stringify(value)))))
}
