// @ts-check
// The ways to run a run again: the usual one as a button, and the others in a menu. Only those that can work are offered.

import { may } from '../access.js'
import { h, inParts } from '../dom.js'
import { address, link, mayOpen } from '../router.js'
import { addressAgain } from '../start/manual.js'
import { isOver } from '../states.js'
import { duration } from '../time.js'
import { failures } from './choice.js'
import { HOLD_S } from './holds.js'

/**
 * @typedef {import('./types.js').Task & {may_fail?: boolean}} Task
 * @typedef {{id: string, state: string, tasks: Task[], git: import('./git.js').Git?, errors?: unknown[], retry_obstacle?: keyof typeof OBSTACLES}} Run
 * @typedef {{failed?: boolean, from?: string, hold_s?: number}} RetryBody
 * @typedef {{key: string, label: unknown, about: string, body?: RetryBody, href?: string}} Rerun A retry, or a link to a form.
 * @typedef {{retry: (run: Run, body?: RetryBody) => void}} Actions
 */

const OBSTACLES = {
  refused: 'This run has nothing to retry. A new commit starts a new run.',
  repository_removed: 'This run cannot be retried, because its repository was removed.',
  fork_rule_changed: 'This run cannot be retried, because the repository’s rule for forks has changed.',
  pull_request_edited: 'This run cannot be retried, because its pull request was edited. Retry the newest run of the commit.',
  tree_expired: 'This run cannot be retried, because its working tree has expired. Start another with “pistage run --remote”.',
}

/**
 * Return the ways to run a run again that the user may take, the usual one first.
 * @param {Run} run @param {Task} [task] The task that the page shows.
 * @returns {Rerun[]}
 */
export function rerunsOf(run, task) {
  const retries = isOver(run.state) && !run.retry_obstacle ? retriesOf(run, task) : []
  const href = addressToEdit(run)
  if (!href || !mayOpen(href)) return retries
  const about = run.git ? 'Opens the form with this commit and these inputs.' : 'Opens the pipeline and its parameters.'
  return [...retries, { key: 'edit', label: 'Edit and rerun', about, href }]
}

/** Return why a repository's run cannot be retried, or nothing if it can. @param {Run} run */
export const obstacleOf = (run) => run.git && run.retry_obstacle && OBSTACLES[run.retry_obstacle]

/**
 * Render the first way as a button, which is the page's main one unless the run has succeeded, and the others in a menu.
 * @param {Run} run @param {Task | undefined} task @param {Actions} actions
 */
export function rerunButtons(run, task, actions) {
  const [first, ...others] = rerunsOf(run, task)
  if (!first) return null
  const isMain = isOver(run.state) && (run.state !== 'succeeded' || first.key === 'failed')
  /** @param {Rerun} rerun @param {unknown} content @param {string} classes */
  const control = ({ key, body, href }, content, classes) => (href ? link(href, content, { key, class: `button ${classes}` })
    : h('button', { key, class: classes, on: { click: () => actions.retry(run, body) } }, content))
  const items = others.map((one) => control(one, [h('span', {}, one.label), h('span', { class: 'quiet' }, one.about)], 'plain long'))
  return h('div', { key: 'reruns', class: 'reruns' }, control(first, first.label, isMain ? 'main' : ''), items.length > 0 && menu(items))
}

/** @param {Run} run @param {Task} [task] @returns {Rerun[]} */
function retriesOf({ tasks }, task) {
  /** @type {Rerun[]} */
  const retries = []
  if (tasks.some(({ state }) => ['failed', 'lost', 'cancelled'].includes(state))) {
    const label = `Retry ${failures(tasks).length ? 'failed' : 'cancelled'} tasks`
    retries.push({ key: 'failed', label, about: 'Keeps the results of the tasks that succeeded.', body: { failed: true } })
  }
  retries.push({ key: 'all', label: 'Retry all', about: 'Runs every task again.' })
  if (task && task.state !== 'skipped' && tasks.length > 1) {
    const about = 'Runs this task, those that depend on it, and any that failed.'
    retries.push({ key: 'from', label: inParts`Retry from ${task.name}`, about, body: { from: task.name } })
  }
  if (may('editor') && tasks.some(canBeHeld)) {
    const about = `Keeps the container of a failed step for ${duration(HOLD_S * 1000)}, so that you can open a shell.`
    retries.push({ key: 'hold', label: 'Retry and pause on failure', about, body: { failed: true, hold_s: HOLD_S } })
  }
  return retries
}

/** Only a step that has run can be paused, and only by masters that support it. @param {Task} task */
function canBeHeld({ state, attempts, may_fail: mayFail, hold_s: hold }) {
  if (hold === undefined || mayFail || state !== 'failed') return false
  return Boolean(attempts.at(-1)?.steps.some((step) => step.state === 'failed'))
}

/** The editor starts runs without a commit, so a run of a commit can be edited only in the form of a manual run. @param {Run} run */
function addressToEdit({ id, git, errors, retry_obstacle: obstacle }) {
  if (git) return git.event === 'manual' && git.repository && obstacle !== 'repository_removed' ? addressAgain({ id, git }) : null
  const hasNothingToEdit = obstacle === 'refused' && !errors?.length
  return hasNothingToEdit ? null : address('start', { run: id })
}

/** @param {unknown[]} items */
function menu(items) {
  /** @param {Event} event */
  const detailsOf = (event) => /** @type {HTMLDetailsElement} */ (/** @type {Element} */ (event.currentTarget).closest('details'))
  /** @param {Event} event */
  const close = (event) => {
    detailsOf(event).open = false
    detailsOf(event).querySelector('summary')?.focus()
  }
  /** @param {FocusEvent} event */
  const focusout = (event) => {
    if (!detailsOf(event).contains(/** @type {Node?} */ (event.relatedTarget))) detailsOf(event).open = false
  }
  /** @param {KeyboardEvent} event */
  const keydown = (event) => {
    if (event.key === 'Escape') close(event)
  }
  // Safari does not focus a clicked button, so the menu would close before the click.
  const mousedown = (/** @type {Event} */ event) => event.preventDefault()
  return h('details', { key: 'menu', on: { focusout, keydown } },
    h('summary', { class: 'button', 'aria-label': 'More ways to rerun' }, 'More'),
    h('div', { class: 'sheet', on: { mousedown, click: close } }, items))
}
