// The parts of the graph as nodes of the page, and the same as a list for screen readers.

import { h } from '../dom.js'
import { inText } from '../marks.js'
import { isHit, stateOfTask } from '../run/reuse.js'
import { hasFailed, stateIcon, wordOf } from '../states.js'
import { taken } from '../time.js'
import { countsOf, hasTimes, HEAD, ROW, stateOfBox, summary } from './boxes.js'

const place = (x, y, width, height) => ({ left: `${x}px`, top: `${y}px`, width: `${width}px`, height: `${height}px` })
const PARTS = ['failed', 'succeeded', 'running', 'waiting', 'skipped']

// The frame of a box; that of a fold has a head, which opens and closes it.
export function boxView(box, at, { tasks, chosen, focused, toggle, hold }) {
  if (box.kind === 'task') return null
  const counts = countsOf(box.tasks.map((task) => tasks[task]))
  const frame = h('div', { key: `frame ${box.id}`, class: ['box', `is-${box.kind}`, counts.failed && 'has-failed'], style: place(box.x, box.y, box.width, box.height) })
  if (!box.hasHead) return frame
  return [frame, h('button', {
    key: `head ${box.id}`, class: 'head', style: place(box.x, box.y, box.width, HEAD), title: box.name,
    tabindex: at === focused.box && focused.task < 0 ? 0 : -1, 'aria-expanded': box.isOpen,
    'aria-current': box.matrices.includes(chosen) ? 'true' : null, on: { click: () => toggle(at), focus: () => hold(at, -1) },
  }, h('span', { class: 'line' }, stateIcon(stateOfBox(box, tasks)), h('bdi', {}, box.name)),
    h('span', { class: ['count', counts.failed && 'is-failed'] }, summary(counts)),
    h('span', { class: 'parts', 'aria-hidden': 'true' }, PARTS.filter((part) => counts[part]).map((part) =>
      h('span', { key: part, class: `is-${part}`, style: { flexGrow: counts[part] } }))))]
}

export function cellView(box, at, { task, x, y, width }, { tasks, chosen, focused, choose, hold }) {
  const { name, started_at: from, finished_at: to } = tasks[task]
  const state = stateOfTask(tasks[task])
  const time = isHit(tasks[task]) ? 'reused' : state !== 'skipped' && taken(from, to)
  const shownTime = hasTimes(tasks) && time
  const isLeg = box.kind === 'call' || (box.kind === 'group' && name.startsWith(`${box.name}:`))
  return h('button', {
    key: `task ${name}`, class: ['cell', hasFailed(state) && 'is-failed', state === 'skipped' && 'is-skipped', box.kind === 'task' && 'is-single'], style: place(box.x + x, box.y + y, width, ROW), title: inText`${name}: ${wordOf(state)}`,
    tabindex: at === focused.box && focused.task === task ? 0 : -1, 'aria-current': task === chosen ? 'true' : null,
    // The label contains the visible text in one piece, so that voice control finds it (WCAG 2.5.3).
    'aria-label': [name, shownTime, wordOf(state)].filter(Boolean).join(', '), on: { click: () => choose(at, task), focus: () => hold(at, task) },
  }, stateIcon(state), h('bdi', {}, isLeg ? name.slice(box.name.length + 1) : name),
    shownTime ? [' ', h('span', { class: 'time' }, shownTime)] : null)
}

// Everything that the graph says, in words and in the order of the definition.
export function listView({ boxes, edges }, tasks) {
  const needs = boxes.map(() => [])
  for (const [from, to] of edges) needs[to].push(boxes[from].name)
  return h('ul', { 'aria-label': 'Tasks in the graph' }, boxes.map((box, at) => {
    const members = box.tasks.map((task) => tasks[task])
    const is = box.kind === 'task' ? wordOf(stateOfTask(members[0])) : summary(countsOf(members))
    return h('li', { key: box.id }, `${box.name}: ${is}${needs[at].length ? `; after ${needs[at].join(', ')}` : ''}`)
  }))
}
