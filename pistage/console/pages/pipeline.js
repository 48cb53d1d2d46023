// @ts-check
// The page of a pipeline: its latest runs, its setup, the durations of its runs and tasks, its slowest steps and its
// flaky tests.

import { get } from '../api.js'
import { h } from '../dom.js'
import { empty } from '../pieces.js'
import { bars, wordOfRun } from '../pipelines/charts.js'
import { hitsOf, lasting, NONE, secondsOf, successOf, trendOf, withHitsOf } from '../pipelines/figures.js'
import { setupOf } from '../pipelines/setup.js'
import { address, link } from '../router.js'
import { runRow } from '../runs/row.js'
import { stateMark } from '../states.js'
import { table } from '../table.js'
import { since } from '../time.js'
import { bytes } from '../units.js'
import { watched } from '../watched.js'

/**
 * @typedef {import('../pipelines/figures.js').Figures & {runs: {id: string, state: string, took_s: number?, is_hit?: boolean}[]}} Task
 * @typedef {{task: string, name: string, usual_s: number, cpu_s: number?, memory_bytes: number?}} Step
 * @typedef {{name: string, runs: number, last_run: {id: string, number: number}}} Test
 * @typedef {import('../pipelines/figures.js').Pipeline & {tasks: Task[], more_tasks: number, slowest_steps: Step[], flaky_tests: Test[]}} Details
 */

const RUNS_SHOWN = 8
const COLUMNS = ['', 'State', 'Run', 'Commit', 'Started', 'Duration']

/** @param {{path: string[], query: URLSearchParams}} place @param {import('../listed.js').Frame} frame */
export function open({ path: [, name], query }, frame) {
  const branch = query.get('branch')
  /** @param {AbortSignal} signal */
  const load = async (signal) => {
    const { items: runs } = await get('/runs', { name, branch, limit: RUNS_SHOWN }, { signal })
    const ofRuns = () => get(`/statistics/${encodeURIComponent(name)}`, { branch }, { signal })
    return { runs, statistics: runs.length ? await ofRuns().catch((error) => { if (error.code !== 'not_found') throw error }) : null }
  }
  /** @type {{value: {runs: any[], statistics: Details?}?, close: () => void}} */
  const known = watched(frame, load, ['run', 'schedule', 'repository'])
  const setup = setupOf(name, frame)
  return {
    title: name,
    close() {
      known.close()
      setup?.close()
    },
    view() {
      const { runs, statistics } = known.value ?? {}
      return [
        h('div', { class: 'title' }, h('h1', {}, h('bdi', {}, name), ' ', branch && h('bdi', { class: 'label' }, branch)),
          h('div', { class: 'actions' }, link(address('runs', { name, branch }), 'View runs', { class: 'button' }), setup?.startButton())),
        statistics?.is_absent && h('p', { key: 'absent', class: 'sheet' }, 'This pipeline is not on the default branch of a repository, so Home does not list it.'),
        runs && (runs.length ? runList(runs) : empty('This pipeline has no runs', link(address(''), 'All pipelines', { class: 'button' }))),
        runs && setup?.view(),
        statistics && h('section', { key: 'statistics', class: 'part' },
          h('h2', {}, 'Statistics', statistics.branch && [' of ', h('bdi', {}, statistics.branch)]), details(statistics)),
      ]
    },
  }
}

/** @param {any[]} runs */
function runList(runs) {
  const hasCommits = runs.some(({ git }) => git)
  const rows = runs.map((run) => runRow(run, { hasCommits, isChosen: false, choose: null, waiting: null }))
  return table(COLUMNS.filter((name) => hasCommits || name !== 'Commit'), rows, { key: 'runs', class: 'runs', 'aria-label': 'Latest runs' })
}

/** @param {Details} pipeline */
function details(pipeline) {
  const { runs, tasks, reuse, slowest_steps: steps } = pipeline
  const columns = ['Task', 'Durations', 'Success rate', 'Median', 'Trend', ...(reuse ? ['Hits'] : [])]
  const numbers = new Map(runs.map(({ id, number }) => [id, number]))
  return [
    figures(pipeline),
    h('section', { class: 'sheet' }, h('h2', {}, runs.length === 1 ? 'Duration of the last run' : `Duration of the last ${runs.length} runs`),
      bars(runs.map((run) => ({ ...run, took_s: secondsOf(run) })), 'large'),
      runs.some((run) => run.has_hits) && h('p', { class: 'quiet' }, 'Outlined runs reused results. The median duration and the trend leave them out.')),
    tasks.length > 0 && section('Tasks', table(columns, tasks.map((task) => taskRow(task, numbers, Boolean(reuse))), { class: 'trends' }),
      pipeline.more_tasks > 0 && h('p', { class: 'quiet' }, `${pipeline.more_tasks} shorter tasks are not shown.`)),
    h('div', { class: 'halves' },
      steps.length > 0 && section('Slowest steps', table(['Step', 'Median', 'CPU', 'Memory'], steps.map(stepRow), { class: 'trends' })),
      section('Flaky tests', pipeline.flaky_tests.length > 0
        ? table(['Test', 'Flaky runs', 'Last seen'], pipeline.flaky_tests.map(testRow), { class: 'trends' })
        : h('p', { class: 'sheet quiet' }, 'No flaky tests in these runs. A test is flaky if it fails and then passes on the same code.'))),
  ]
}

/** @param {string} title @param {unknown[]} content */
const section = (title, ...content) => h('section', { key: title, class: 'part' }, h('h2', {}, title), content)

/** @param {Details} pipeline */
function figures(pipeline) {
  const [last] = pipeline.runs
  /** @param {string} name @param {unknown} value @param {unknown} [more] */
  const one = (name, value, more) => h('div', { key: name, class: 'sheet' }, h('dt', {}, name), h('dd', {}, value, h('span', { class: 'reason' }, more)))
  return h('dl', { class: 'figures' },
    one('Last run', link(address(['runs', last.id]), stateMark(last.state, wordOfRun(last)), { class: 'last' }), [`#${last.number}, `, since(last.created_at)]),
    one('Success rate', successOf(pipeline)),
    one('Median duration', lasting(pipeline.usual_s), [trendOf(pipeline), withHitsOf(pipeline)]),
    pipeline.reuse && one('Time saved', lasting(pipeline.reuse.saved_s), `${hitsOf(pipeline.reuse)} tasks reused`),
    one('Median wait', lasting(pipeline.usual_wait_s)),
    one('Next run', since(pipeline.next_at) ?? NONE))
}

/** @param {Task} task @param {Map<string, number>} numbers @param {boolean} hasReuse */
const taskRow = (task, numbers, hasReuse) => h('tr', { key: task.name },
  h('td', { class: 'name' }, h('bdi', {}, task.name)),
  h('td', { class: 'history' }, bars(task.runs.map((run) => ({ ...run, state: run.is_hit ? 'reused' : run.state, number: numbers.get(run.id) ?? 0 })))),
  h('td', { class: 'figure', 'data-name': 'success rate' }, successOf(task)),
  h('td', { class: 'figure', 'data-name': 'median' }, lasting(task.usual_s)),
  h('td', { class: 'figure' }, trendOf(task) ?? NONE),
  hasReuse && h('td', { class: 'figure', 'data-name': 'hits' },
    task.reuse ? [hitsOf(task.reuse), h('span', { class: 'reason' }, `${lasting(task.reuse.saved_s)} saved`)] : NONE))

/** @param {Step} step */
const stepRow = (step) => h('tr', {},
  h('td', { class: 'name' }, h('div', { class: 'cut', title: step.name }, h('bdi', {}, step.name)), h('span', { class: 'reason cut' }, step.task)),
  h('td', { class: 'figure', 'data-name': 'median' }, lasting(step.usual_s)),
  h('td', { class: 'figure', 'data-name': 'CPU' }, lasting(step.cpu_s)),
  h('td', { class: 'figure', 'data-name': 'memory' }, bytes(step.memory_bytes) || NONE))

/** @param {Test} test */
const testRow = (test) => h('tr', { key: test.name },
  h('td', { class: 'name' }, h('bdi', {}, test.name)),
  h('td', { class: 'figure', 'data-name': 'flaky runs' }, test.runs),
  h('td', { class: 'figure', 'data-name': 'last seen' }, link(address(['runs', test.last_run.id]), `#${test.last_run.number}`)))
