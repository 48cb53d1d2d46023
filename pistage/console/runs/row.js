// A run in the list.

import { may } from '../access.js'
import { h } from '../dom.js'
import { apart } from '../marks.js'
import { badge, line, untrusted } from '../pieces.js'
import { address, link } from '../router.js'
import { captionOf } from '../run/caption.js'
import { commitLink, headLinks } from '../run/git.js'
import { nameOf, textOf } from '../run/name.js'
import { startedBy } from '../run/starter.js'
import { isOver, shownState, stateMark, wordOf } from '../states.js'
import { since, tookOf } from '../time.js'

// No cell has more than two lines, so all rows are of one height. `waiting` says why it is queued.
export function runRow(run, { hasCommits, isChosen, choose, waiting }) {
  const { git } = run
  const tasks = run.awaits_approval ?? []
  const ofTasks = tasks.join() === 'approval' ? '' : `: ${tasks.map(apart).join(', ')}` // so a fork's task is called
  const held = run.held?.length > 0 && `paused on failure: ${run.held.map(apart).join(', ')}`
  const why = run.reason || held || (tasks.length ? `awaiting approval${ofTasks}` : waiting)
  const starter = startedBy(run)
  const subject = captionOf(run) || git?.subject
  return h('tr', { key: run.id, on: { click: openRun } },
    h('td', { class: 'choose' }, choose && may('runner') && h('input', { type: 'checkbox', 'aria-label': `Select ${textOf(run)}`, checked: isChosen, on: { change: ({ target }) => choose(run.id, target.checked) } })),
    h('td', { class: 'how' }, stateMark(shownState(run)), !isOver(run.state) && progress(run.task_counts ?? {})),
    h('td', { class: 'name' },
      h('div', { class: 'parts-of-line' }, link(address(['runs', run.id]), h('span', { dir: 'ltr' }, nameOf(run)), { class: 'keeps-end', title: textOf(run) }),
        subject && h('bdi', { class: 'subject', title: subject }, subject), untrusted(run),
        run.debugged && badge('debugged', 'waiting', 'A debug shell was opened in this run')),
      why && line(why)),
    hasCommits && h('td', { class: 'of' }, git && originOf(git).map((line) => h('div', { class: 'face' }, line))),
    h('td', { class: 'when' }, since(run.created_at), h('span', { class: 'reason cut', title: starter }, starter)),
    h('td', { class: 'took' }, tookOf(run) || (run.state === 'succeeded' && '0s'))) // no task had to run
}

const originOf = (git) => (git.remote
  ? [git.branch && h('bdi', { class: 'label' }, git.branch), h('bdi', {}, git.remote.user)]
  : [headLinks(git), [commitLink(git), h('bdi', {}, git.author)]])

// A click anywhere in a row is one on its link, unless it meant something else or selected text.
export function openRun({ target, currentTarget, ctrlKey, metaKey, shiftKey }) {
  if (ctrlKey || metaKey || shiftKey || target.closest('a, .choose') || !getSelection().isCollapsed) return
  currentTarget.querySelector('.name a').click()
}

// How many tasks are over, and how the others are.
function progress(counts) {
  const all = Object.values(counts).reduce((sum, count) => sum + count, 0)
  if (all < 2) return null
  const over = Object.entries(counts).reduce((sum, [state, count]) => sum + (isOver(state) ? count : 0), 0)
  const text = Object.entries(counts).map(([state, count]) => `${count} ${wordOf(state)}`).join(', ')
  return h('span', { class: 'reason cut', title: text }, `${over} of ${all} tasks`)
}
