// @ts-check
// The home page: the user's own work, then the pipelines by their latest activity, grouped by repository.

import { may } from '../access.js'
import { get } from '../api.js'
import { h } from '../dom.js'
import { finder } from '../finder.js'
import { favorites, loadFavorites, star } from '../home/favorites.js'
import { steadyLayout } from '../home/steady.js'
import { loadWork, workSections } from '../home/work.js'
import { badge, empty } from '../pieces.js'
import { marks, wordOfRun } from '../pipelines/charts.js'
import { lasting, NONE, secondsOf, successOf, trendOf, withHitsOf } from '../pipelines/figures.js'
import { address, goWith, here, link } from '../router.js'
import { waitingRuns } from '../runs/count.js'
import { settings } from '../settings.js'
import { shownState, stateMark } from '../states.js'
import { watchStops } from '../stops.js'
import { table } from '../table.js'
import { since } from '../time.js'
import { watched } from '../watched.js'
import { focusNext, nothingHasRun } from './runs.js'

/**
 * @typedef {import('../pipelines/figures.js').Pipeline} Pipeline
 * @typedef {import('../listed.js').Frame} Frame
 * @typedef {{items: Pipeline[], next: string?, starred: Pipeline[], work: import('../home/work.js').Work?, hasRuns: boolean, query: string}} Home
 */

const PAGE = 50
const COUNT_MAX = 500 // per response; further pipelines are found by searching
const COLUMNS = ['State', 'Pipeline', 'Recent runs', 'Success rate', 'Median', 'Median wait', 'Next run', '']

/** @param {unknown} place @param {Frame} frame */
export function open(place, frame) {
  let count = PAGE
  const waiting = () => here().query.get('waiting')
  /** @param {AbortSignal} signal @returns {Promise<Home>} */
  const load = async (signal) => {
    const query = { limit: count, by_activity: true, name_part: here().query.get('find')?.trim() || null, waiting: waiting() }
    const isFiltered = query.name_part || query.waiting
    const [page, starred, work] = await Promise.all([loadPipelines(query, signal), isFiltered ? [] : loadFavorites(signal), isFiltered ? null : loadWork(signal)])
    const hasRuns = page.items.length > 0 || (await get('/runs', { limit: 1 }, { signal })).items.length > 0
    return { ...page, starred, work, hasRuns, query: JSON.stringify(query) }
  }
  /** @type {{value: Home?, refresh: () => void, close: () => void}} */
  const known = watched(frame, load, ['run', 'schedule', 'repository'])
  const stop = settings.onChange(() => {
    frame.draw()
    known.refresh()
  })
  const stops = watchStops(frame)
  const steady = steadyLayout(frame)
  const find = finder('Find a pipeline')
  const showMore = () => {
    count = COUNT_MAX
    known.refresh()
  }
  return {
    title: 'Home',
    keys: {
      j: { does: 'next row', run: () => focusNext(1) },
      k: { does: 'previous row', run: () => focusNext(-1) },
      f: { does: 'next failure', run: () => focusNext(1, '.state.is-failed') || frame.say('No failures in the list') },
    },
    move() {
      known.refresh()
      return true
    },
    close() {
      stop()
      stops.close()
      known.close()
    },
    view() {
      const home = known.value
      const sections = home ? [...(home.work ? workSections(home.work) : []), ...pipelineSections(home, frame)] : []
      const isNothing = Boolean(home?.work) && sections.length === 0
      return [
        h('div', { class: 'title' }, h('h1', {}, 'Home'),
          !isNothing && h('div', { class: 'actions' },
            (waiting() || waitingRuns.count()) && h('button', { key: 'waiting', 'aria-pressed': Boolean(waiting()), on: { click: () => goWith({ waiting: waiting() ? null : 'true' }) } }, 'Waiting for a person'),
            find.view(), may('runner') && link(address('start'), 'Start a run', { class: 'button main' }))),
        stops.view(),
        home && (isNothing ? emptyHome(home) : sections.length === 0 ? empty('No matching pipelines') : steady(sections, home.query)),
        home?.next && h('p', { class: 'quiet' }, count < COUNT_MAX ? h('button', { on: { click: showMore } }, 'Show more') : 'More pipelines exist. Search by name to find them.'),
      ]
    },
  }
}

/**
 * Fetch the pipelines that exist. A search also finds the others, and a run can wait for a person on any branch.
 * @param {{name_part: string?, waiting: string?}} query @param {AbortSignal} signal
 * @returns {Promise<{items: Pipeline[], next: string?}>}
 */
async function loadPipelines(query, signal) {
  if (query.waiting) return get('/statistics', query, { signal })
  const [existing, all] = await Promise.all([
    get('/statistics', { ...query, existing: true }, { signal }),
    query.name_part ? get('/statistics', query, { signal }) : { items: [], next: null },
  ])
  const absent = all.items.filter((/** @type {Pipeline} */ one) => one.is_absent)
  return { items: [...existing.items, ...absent], next: existing.next ?? all.next }
}

/** @param {Home} home */
function emptyHome({ hasRuns }) {
  if (!hasRuns) return nothingHasRun()
  return empty('No pipelines', h('p', {}, 'A repository’s pipeline is listed here while its file is on the default branch.'),
    link(address('runs'), 'All runs', { class: 'button' }))
}

/**
 * List the favorites, then the repositories in the order of their latest runs, then the pipelines without a repository.
 * @param {Home} home @param {Frame} frame @returns {import('../home/steady.js').Section[]}
 */
function pipelineSections({ items, starred }, frame) {
  const names = new Set(favorites())
  const all = [...new Map([...items, ...starred].map((one) => [one.name, one])).values()]
  const others = all.filter(({ name }) => !names.has(name))
  /** @type {[string, string, Pipeline[]][]} */
  const groups = [['favorites', 'Favorites', all.filter(({ name }) => names.has(name)).sort((one, other) => one.name.localeCompare(other.name))]]
  for (const [name, some] of Map.groupBy(others, ({ repository }) => repository)) if (name) groups.push([`repository ${name}`, name, some])
  groups.push(['others', 'Without a repository', others.filter(({ repository }) => !repository)])
  const rows = groups.flatMap(([key, title, some]) => [
    ...(some.length > 0 && (key !== 'others' || some.length < all.length) ? [{ key: `group ${key}`, view: () => groupRow(`group ${key}`, title) }] : []),
    ...some.map((one) => ({ key: `pipeline ${one.name}`, view: () => row(one, frame) }))])
  return rows.length === 0 ? [] : [{
    key: 'pipelines', rows,
    view: (shown) => h('section', { key: 'pipelines', 'aria-label': 'Pipelines' },
      h('div', { class: 'title' }, h('h2', {}, 'Pipelines')), table(COLUMNS, shown, { class: 'pipelines' })),
  }]
}

/** @param {string} key @param {string} title */
const groupRow = (key, title) => h('tr', { key, class: 'group' }, h('td', { colspan: COLUMNS.length }, h('h3', {}, h('bdi', {}, title))))

/** @param {Pipeline} pipeline @param {Frame} frame */
function row(pipeline, frame) {
  const { name, branch, runs, active_at: activeAt, waiting_runs: waiting = 0 } = pipeline
  const [last] = runs
  if (!last) return rowWithoutRuns(pipeline, frame)
  return h('tr', { key: `pipeline ${name}` },
    h('td', { class: 'how' }, link(address(['runs', last.id]), stateMark(shownState(last), wordOfRun(last)), { title: `Open #${last.number}` })),
    h('td', { class: 'name' },
      h('div', { class: 'parts-of-line' }, link(address(['pipelines', name]), h('bdi', {}, name), { class: 'keeps-end', title: name }), branch && h('bdi', { class: 'label' }, branch),
        pipeline.is_absent && badge('not on the default branch'),
        waiting > 0 && link(address('runs', { name, waiting: 'true' }), badge(`${waiting} waiting`, 'waiting'), { class: 'to-waiting', title: 'Runs that wait for a person, on any branch' })),
      h('span', { class: 'reason cut' }, `#${last.number}, `, since(last.created_at), activeAt && activeAt > last.created_at && [' · active ', since(activeAt)])),
    h('td', { class: 'history' }, marks(runs.map((run) => ({ ...run, took_s: secondsOf(run) })))),
    h('td', { class: 'figure', 'data-name': 'success rate' }, successOf(pipeline)),
    h('td', { class: 'figure', 'data-name': 'median' }, lasting(pipeline.usual_s), h('span', { class: 'reason' }, withHitsOf(pipeline) || trendOf(pipeline))),
    h('td', { class: 'figure', 'data-name': 'median wait' }, lasting(pipeline.usual_wait_s)),
    h('td', { class: 'figure', 'data-name': 'next run' }, since(pipeline.next_at) ?? NONE),
    h('td', { class: 'favorite' }, star(name, frame)))
}

/** @param {Pipeline} pipeline @param {Frame} frame */
function rowWithoutRuns({ name }, frame) {
  return h('tr', { key: `pipeline ${name}` },
    h('td', { class: 'how quiet' }, 'no runs'),
    h('td', { class: 'name', colspan: COLUMNS.length - 2 },
      h('div', { class: 'parts-of-line' }, link(address(['pipelines', name]), h('bdi', {}, name), { class: 'keeps-end', title: name }))),
    h('td', { class: 'favorite' }, star(name, frame)))
}
