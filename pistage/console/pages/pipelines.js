// @ts-check
// The home page: all pipelines with the results of their recent runs.

import { may } from '../access.js'
import { get } from '../api.js'
import { h } from '../dom.js'
import { finder } from '../finder.js'
import { badge, empty } from '../pieces.js'
import { marks, wordOfRun } from '../pipelines/charts.js'
import { lasting, NONE, secondsOf, successOf, trendOf, withHitsOf } from '../pipelines/figures.js'
import { address, goWith, here, link } from '../router.js'
import { waitingRuns } from '../runs/count.js'
import { shownState, stateMark } from '../states.js'
import { table } from '../table.js'
import { since } from '../time.js'
import { watched } from '../watched.js'
import { focusNext, nothingHasRun } from './runs.js'

/** @typedef {import('../pipelines/figures.js').Pipeline} Pipeline */

const PAGE = 50
const COUNT_MAX = 500 // per response; further pipelines are found by searching
const COLUMNS = ['State', 'Pipeline', 'Recent runs', 'Success rate', 'Median', 'Median wait', 'Next run']

/** @param {unknown} place @param {import('../listed.js').Frame} frame */
export function open(place, frame) {
  let count = PAGE
  const sought = () => here().query.get('find')?.trim() || null
  const waiting = () => here().query.get('waiting')
  /** @param {AbortSignal} signal */
  const load = async (signal) => ({ sought: sought() ?? waiting(), ...await get('/statistics', { limit: count, name_part: sought(), waiting: waiting() }, { signal }) })
  /** @type {{value: {items: Pipeline[], next: string?, sought: string?}?, refresh: () => void, close: () => void}} */
  const known = watched(frame, load, ['run', 'schedule'])
  const find = finder('Find a pipeline')
  const showMore = () => {
    count = COUNT_MAX
    known.refresh()
  }
  return {
    title: 'Pipelines',
    keys: {
      j: { does: 'next pipeline', run: () => focusNext(1) },
      k: { does: 'previous pipeline', run: () => focusNext(-1) },
      f: { does: 'next failing pipeline', run: () => focusNext(1, '.state.is-failed') || frame.say('No failing pipelines in the list') },
    },
    move() {
      known.refresh()
      return true
    },
    close: known.close,
    view() {
      const { items = [], next = null } = known.value ?? {}
      const isNothing = known.value !== null && items.length === 0 && !known.value.sought
      return [
        h('div', { class: 'title' }, h('h1', {}, 'Pipelines'),
          !isNothing && h('div', { class: 'actions' },
            (waiting() || waitingRuns.count()) && h('button', { key: 'waiting', 'aria-pressed': Boolean(waiting()), on: { click: () => goWith({ waiting: waiting() ? null : 'true' }) } }, 'Waiting for a person'),
            find.view(), may('runner') && link(address('start'), 'Start a run', { class: 'button main' }))),
        known.value && (isNothing ? nothingHasRun()
          : items.length === 0 ? empty('No matching pipelines')
            : table(COLUMNS, items.map(row), { class: 'pipelines' })),
        next && h('p', { class: 'quiet' }, count < COUNT_MAX ? h('button', { on: { click: showMore } }, 'Show more') : 'More pipelines exist. Search by name to find them.'),
      ]
    },
  }
}

/** @param {Pipeline} pipeline */
function row(pipeline) {
  const { name, branch, runs, waiting_runs: waiting = 0 } = pipeline
  const [last] = runs
  return h('tr', { key: name },
    h('td', { class: 'how' }, link(address(['runs', last.id]), stateMark(shownState(last), wordOfRun(last)), { title: `Open #${last.number}` })),
    h('td', { class: 'name' },
      h('div', { class: 'parts-of-line' }, link(address(['pipelines', name]), h('bdi', {}, name), { title: name }), branch && h('bdi', { class: 'label' }, branch),
        waiting > 0 && link(address('runs', { name, waiting: 'true' }), badge(`${waiting} waiting`, 'waiting'), { class: 'to-waiting', title: 'Runs that wait for a person, on any branch' })),
      h('span', { class: 'reason cut' }, `#${last.number}, `, since(last.created_at))),
    h('td', { class: 'history' }, marks(runs.map((run) => ({ ...run, took_s: secondsOf(run) })))),
    h('td', { class: 'figure', 'data-name': 'success rate' }, successOf(pipeline)),
    h('td', { class: 'figure', 'data-name': 'median' }, lasting(pipeline.usual_s), h('span', { class: 'reason' }, withHitsOf(pipeline) || trendOf(pipeline))),
    h('td', { class: 'figure', 'data-name': 'median wait' }, lasting(pipeline.usual_wait_s)),
    h('td', { class: 'figure', 'data-name': 'next run' }, since(pipeline.next_at) ?? NONE))
}
