// @ts-check
// The problems of a run in one view: failed tasks with what `why` knows, warnings, annotations, and the test reports.

import { may } from '../access.js'
import { get } from '../api.js'
import { confirm } from '../dialog.js'
import { h } from '../dom.js'
import { badge } from '../pieces.js'
import { link } from '../router.js'
import { plain } from '../said.js'
import { outside } from './git.js'
import { reportsOf } from './reports.js'

/**
 * @typedef {{task: string, step: string?, severity: 'error' | 'warning' | 'notice', message: string, title: string,
 *   file: string?, line: number?, test: string?, url: string?, same_as?: number,
 *   default_branch?: {state: keyof typeof ON_BRANCH, branch: string}}} Problem As in the API.
 * @typedef {{task: string, step: string?, reason: string, may_fail: boolean, has_errors: boolean}} FailedTask
 * @typedef {{problems: Problem[], reproduce: string[]}} Failure What `why` says about a failed task.
 * @typedef {{id: string, name: string, finished_at: string?, tasks: object[]}} Run
 * @typedef {(query: Record<string, string?>) => string} HrefOf Returns an address of the run page.
 * @typedef {{draw: () => void, act: (said: string, method: string, path: string) => Promise<unknown>}} Frame
 */

const TONES = /** @type {const} */ ({ error: 'failed', warning: 'waiting', notice: undefined })
const ON_BRANCH = { flaky: 'Flaky on', failing: 'Also fails on', not_failing: 'Does not fail on', unknown: 'No conclusive result on' }
const UNFOLDED_LINES = 12

/** @param {Frame} frame @param {HrefOf} hrefOf */
export function problemsOf(frame, hrefOf) {
  /** @type {{items: Problem[], omitted: number, tasks: FailedTask[], failed_tasks: number, failed_tests: number}} */
  let problems = { items: [], omitted: 0, tasks: [], failed_tasks: 0, failed_tests: 0 }
  /** @type {{name: string, failure?: Failure}[]} */
  let explained = []
  let turn = 0
  const reports = reportsOf(frame, hrefOf, aboutTest)
  const failureOf = (/** @type {string} */ task) => explained.find(({ name }) => name === task)?.failure

  /** @param {Run} run */
  async function load(run) {
    const mine = ++turn
    const [answer] = await Promise.all([get(`/runs/${run.id}/problems`), reports.load(run)])
    if (mine !== turn) return // a newer request is pending
    problems = { ...problems, ...answer }
    frame.draw()
    if (!run.finished_at || !problems.failed_tasks || !may('viewer')) return
    explained = (await get(`/runs/${run.id}/why`)).tasks
    frame.draw()
  }
  /** @param {{task: string, name: string, file?: string, line?: number}} test */
  function aboutTest({ task, name, file, line }) {
    const isSame = (/** @type {Problem} */ one) => one.test === name && one.file === (file ?? null) && one.line === (line ?? null)
    const compared = failureOf(task)?.problems.find(isSame)?.default_branch
    return [placeView(problems.items.find(isSame) ?? { file, line }), compared && h('span', {}, `${ON_BRANCH[compared.state]} `, h('bdi', {}, compared.branch))]
  }
  /** @param {Run} run */
  function view(run) {
    const { items, omitted, tasks, failed_tasks: count } = problems
    const others = items.filter(({ test }) => !test)
    return h('div', { key: 'problems', class: 'about' },
      tasks.length + others.length > 0 && h('section', { key: 'list', class: 'sheet', 'aria-label': 'Problems' },
        h('ul', { class: 'problems' }, tasks.map((task) => taskView(task, failureOf(task.task), hrefOf)), others.map((problem) => problemView(problem, hrefOf))),
        omitted + count > tasks.length && h('p', { class: 'quiet' }, `${omitted + count - tasks.length} more not listed. See the logs and test reports.`),
        may('editor') && h('p', {}, h('button', { on: { click: () => clearCaches(run, frame) } }, 'Clear caches'))),
      reports.sections(run, problems.failed_tests))
  }
  function tab() {
    const { items, omitted, tasks, failed_tasks: failed } = problems
    const unexplained = tasks.filter((one) => !one.has_errors).length
    const count = items.filter((one) => one.same_as === undefined).length + omitted + (unexplained === tasks.length ? failed : unexplained)
    const tone = failed > 0 || items.some(({ severity }) => severity === 'error') ? 'failed' : TONES[items[0]?.severity]
    return (count > 0 || reports.exist()) && { name: 'problems', word: count ? 'Problems' : 'Tests', mark: count > 0 && badge(String(count), tone), view }
  }
  return { load, tab }
}

/** @param {Run} run @param {Frame} frame */
function clearCaches({ name }, frame) {
  confirm('Clear caches', 'The caches and reusable results of this pipeline are removed, on every branch. “Retry all” then starts a fresh run.', 'Clear all caches',
    () => frame.act('Cleared the caches', 'DELETE', `/caches/${encodeURIComponent(name)}`))
}

/** @param {FailedTask} failed @param {Failure | undefined} failure @param {HrefOf} hrefOf */
function taskView({ task, step, reason, may_fail: mayFail }, failure, hrefOf) {
  const commands = failure?.reproduce.join('\n')
  return h('li', {},
    badge('failed task', mayFail ? 'waiting' : 'failed'),
    h('div', {},
      h('p', {}, link(hrefOf({ task, step }), h('strong', {}, h('bdi', {}, task))), mayFail && ' (allowed to fail)'),
      reason && h('p', {}, h('bdi', {}, plain(reason))),
      commands && h('details', {}, h('summary', {}, 'Reproduce it locally'), h('pre', { tabindex: 0 }, commands))))
}

/** @param {Problem} problem @param {HrefOf} hrefOf */
function problemView(problem, hrefOf) {
  const { task, step, severity, message, title } = problem
  const lines = message.split('\n')
  const text = lines.length > 1 ? h('pre', { tabindex: 0 }, h('bdi', {}, message)) : message && h('p', {}, h('bdi', {}, message))
  return h('li', {},
    badge(severity, TONES[severity]),
    h('div', {},
      title && h('p', {}, h('strong', {}, h('bdi', {}, title))),
      lines.length > UNFOLDED_LINES ? h('details', {}, h('summary', {}, h('bdi', {}, lines[0])), text) : text,
      h('p', { class: 'legs' }, placeView(problem),
        h('span', {}, h('span', { class: 'quiet' }, 'Log: '), link(hrefOf({ task, step }), h('bdi', {}, task))))))
}

/** @param {Partial<Problem>} place */
function placeView({ file, line, url }) {
  return file && outside(url ?? '', h('code', {}, h('bdi', {}, file), line && `:${line}`))
}
