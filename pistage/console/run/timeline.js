// When each task waited and ran, one under the other on the same axis.

import { h } from '../dom.js'
import { inText } from '../marks.js'
import { link } from '../router.js'
import { plain } from '../said.js'
import { colourOf, stateIcon, wordOf } from '../states.js'
import { duration, moment } from '../time.js'
import { listedOf } from './choice.js'
import { parentOf } from './groups.js'
import { criticalPathView, phaseSpansOf, phaseTableView } from './phases.js'
import { isHit, savedBy, stateOfTask } from './reuse.js'
import { endsOf, marksOf, spansOf } from './spans.js'

// How a bar can look, by its class. The legend names those that are drawn.
const LOOKS = {
  waiting: 'waiting', starting: 'preparing', overhead: 'setup and cleanup', pull: 'pull', files: 'checkout and artifacts',
  services: 'services', cache: 'cache', 'is-running': 'running', 'is-waiting': 'paused',
  'is-succeeded': 'succeeded', 'is-failed': 'failed', 'is-skipped': 'cancelled',
}
const MARKS = 5
const MS_MIN = 100 // an axis has a length, however short the run
const LISTED = 200 // tasks, until more are asked for

const lookOf = ({ kind, state }) => (kind === 'running' ? `is-${colourOf(state)}` : kind)

// Gives `view(run)`. `hrefOf({task})` is the address of a task.
export function timelineOf(frame, hrefOf) {
  let listed = LISTED
  return (run) => {
    const now = moment(run.finished_at) ?? Date.now()
    const begin = moment(run.created_at)
    const length = Math.max(MS_MIN, now - begin)
    const ends = endsOf(run.tasks)
    const split = new Set(run.tasks.map(parentOf))
    const tasks = run.tasks.filter(({ name }) => !split.has(name)) // the tasks within a matrix or call stand for it
    const rows = listedOf(tasks, null, listed).map((task) => ({ task, spans: task.phases?.length ? phaseSpansOf(task) : spansOf(task, ends, begin, now) }))
    const critical = new Set(tasks.length > 1 ? run.critical_path : [])
    const path = [...critical].map((name) => tasks.find((task) => task.name === name)).filter(Boolean)
    const drawn = new Set(rows.flatMap(({ spans }) => spans.map(lookOf)))
    const part = (ms) => `${(ms / length) * 100}%`
    const bar = (from, to, props) => h('span', { ...props, style: { left: part(from - begin), width: part(to - from) } })
    return h('div', { key: 'timeline', class: 'sheet timeline' },
      path.length > 0 && criticalPathView(path, hrefOf),
      h('p', { class: 'legend quiet' },
        Object.entries(LOOKS).map(([look, word]) => drawn.has(look) && h('span', { key: look }, h('span', { class: ['span', look] }), word)),
        rows.some(({ task }) => stepsOf(task).length) && h('span', { key: 'steps' }, h('span', { class: 'step' }), 'steps')),
      h('div', { class: 'axis', 'aria-hidden': 'true' },
        marksOf(length, MARKS).filter((at) => at < 0.92 * length).map((at) => h('span', { key: at, style: { left: part(at) } }, at ? duration(at) : '0'))),
      h('ol', {}, rows.map(({ task, spans }) => h('li', { key: task.name, class: critical.has(task.name) ? 'is-critical' : '' }, rowView(task, spans, { bar, now, href: hrefOf({ task: task.name }) })))),
      tasks.length > rows.length && h('p', {}, `${rows.length} of ${tasks.length} tasks `,
        h('button', { on: { click: () => { listed += 5 * LISTED; frame.draw() } } }, 'Show more')),
      phaseTableView(rows.map(({ task }) => task)))
  }
}

function rowView(task, spans, { bar, now, href }) {
  const total = (isWait) => spans.filter(({ kind }) => (kind === 'waiting') === isWait).reduce((sum, { from, to }) => sum + to - from, 0)
  const [waited, ran] = [total(true), total(false)]
  const words = [waited >= 1000 && `waited ${duration(waited)}`, ran && `ran ${duration(ran)}`].filter(Boolean).join(', ')
    || (isHit(task) ? `reused, saved ${savedBy([task])}` : task.kept_from ? 'kept from an earlier run' : plain(task.reason || task.waiting))
  return link(href, [
    h('span', { class: 'who' }, stateIcon(stateOfTask(task)), h('bdi', {}, task.name)),
    h('span', { class: 'track' },
      spans.map((span, at) => bar(span.from, span.to, { key: at, class: ['span', lookOf(span)], title: inText`${span.label ?? LOOKS[lookOf(span)]}: ${duration(span.to - span.from)}` })),
      stepsOf(task).map((step, at) => bar(moment(step.started_at), moment(step.finished_at) ?? now, {
        key: `step ${at}`, class: ['step', `is-${colourOf(step.state)}`], title: inText`${step.name}: ${wordOf(step.state)}`,
      }))),
    ' ',
    h('bdi', { class: 'quiet words' }, words),
  ], { 'aria-label': inText`${task.name}, ${words}, ${wordOf(task.state)}` }) // the visible text comes first (WCAG 2.5.3)
}

// The steps that are drawn below the bar of their task: one alone would only repeat it.
const stepsOf = ({ attempts, kept_from: kept }) => (kept ? [] : attempts.flatMap(({ steps }) => (steps.length > 1 ? steps.filter(({ started_at: at }) => at) : [])))
