// @ts-check
// Renders refs ("heads": branches, tags and pull requests) and their runs for both repository pages.

import { h, inParts } from '../dom.js'
import { badge } from '../pieces.js'
import { address, link } from '../router.js'
import { commitLink } from '../run/git.js'
import { said } from '../said.js'
import { shownState, stateMark } from '../states.js'

/**
 * @typedef {{id: string, name: string, number: number, state: string, awaits_approval: string[], debugged?: import('../run/types.js').Debugged?, git: import('../run/git.js').Git?}} Run
 * @typedef {object} Head As in the API.
 * @property {string} ref
 * @property {string} kind
 * @property {string} name
 * @property {string} commit
 * @property {string} moved_at
 * @property {string?} state
 * @property {string} summary
 * @property {Run[]} runs
 * @property {import('../run/git.js').Pull?} pull_request
 * @property {{path: string, url?: string}?} badge
 */

/** The event types that can change what a repository page shows. */
export const CHANGES = ['repository', 'forge', 'run']

/** @param {Head?} head */
export const stateOf = (head) => (head?.state
  ? stateMark(head.state, head.summary === head.state ? undefined : head.summary)
  : h('span', { class: 'quiet' }, head?.summary ?? 'no runs'))

/** @param {{problem: string, was_read: boolean}} repository */
export const problemOf = ({ problem, was_read: wasRead }) => (problem
  ? h('p', { class: 'is-failed' }, 'Cannot read the repository: ', h('bdi', {}, said(problem)))
  : !wasRead && h('p', { class: 'quiet' }, 'Not synced yet.'))

/** @param {{commit: string, context: string, run: string, problem: string, is_given_up: boolean}} status */
export const unposted = ({ commit, context, run, problem, is_given_up: isGivenUp }) => h('p', { key: run, class: isGivenUp ? 'is-failed' : 'is-waiting' },
  inParts`The commit status ${context} for `, link(address(['runs', run]), commitLink({ commit })),
  isGivenUp ? ' could not be posted: ' : ' is not posted yet: ', h('bdi', {}, said(problem)))

/** @param {{pull_request: number, commit: string, problem: string, is_given_up: boolean}} comment */
export const unpostedComment = ({ pull_request: number, commit, problem, is_given_up: isGivenUp }) => h('p', { key: number, class: isGivenUp ? 'is-failed' : 'is-waiting' },
  `The comment on pull request ${number} for `, commitLink({ commit }),
  isGivenUp ? ' could not be posted: ' : ' is not posted yet: ', h('bdi', {}, said(problem)))

/**
 * Render the abbreviated commit, with its subject and link if one of the runs provides them.
 * @param {{commit: string, runs: Run[]}} head
 */
export function commitOfHead({ commit, runs }) {
  const git = runs.find((run) => run.git?.commit === commit)?.git
  return h('span', { class: 'subject' }, commitLink({ commit, commit_url: git?.commit_url }), git && [' ', h('bdi', {}, git.subject)])
}

/**
 * Render each run with its state, and with its commit if that is not the ref's latest.
 * @param {{commit: string, runs: Run[]}} head
 */
export const runsOf = ({ commit, runs }) => runs.map((run) => h('div', { key: run.id, class: 'head-run' },
  link(address(['runs', run.id]), [h('bdi', {}, shortName(run)), `#${run.number}`]), ' ',
  stateMark(shownState(run), run.awaits_approval.length ? 'awaiting approval' : undefined),
  run.debugged && [' ', badge('debugged', 'waiting', 'A debug shell was opened in this run')],
  run.git && run.git.commit !== commit && [' ', h('span', { class: 'older' }, 'at ', commitLink(run.git))]))

/**
 * Return a run's name without the repository prefix, which the page already shows.
 * @param {Run} run
 */
const shortName = ({ name, git }) => (git && name.startsWith(`${git.repository}/`) ? name.slice(git.repository.length + 1) : name)
