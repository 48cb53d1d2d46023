// @ts-check
// The list of commits that a deployment would ship or drop, shown to approvers.

import { get } from '../api.js'
import { h } from '../dom.js'
import { commitLink } from '../run/git.js'
import { sentence } from '../run/words.js'
import { summaryOf } from './deployments.js'

/**
 * @typedef {{run_id: string, task: string}} Task
 * @typedef {{commit: string, author: string, subject: string}} Commit
 * @typedef {object} Changes As in the API.
 * @property {import('./deployments.js').Deployment?} current
 * @property {boolean} is_rollback
 * @property {boolean} is_retirement
 * @property {Commit[]} commits
 * @property {Commit[]} [dropped]
 * @property {boolean} has_more
 * @property {string} problem
 */

const FRESH_MS = 10_000 // each request makes the leader run `git log`
const KEPT_MAX = 100
const DROPPED = 'Deployed commits that it drops'

/** @type {Map<string, {at: number, value?: Changes, error?: string}>} */
const known = new Map()
/** @param {Task} one */
const keyOf = (one) => `${one.run_id}/${one.task}`

/**
 * Reload the commits, then call `draw`.
 * @param {Task} one @param {() => void} draw
 */
export async function loadChanges(one, draw) {
  const entry = { ...known.get(keyOf(one)), at: Infinity }
  if (known.size > KEPT_MAX) known.clear()
  known.set(keyOf(one), entry)
  try {
    Object.assign(entry, { value: await get(`/runs/${one.run_id}/changes`, { task: one.task }), error: undefined })
  } catch (error) {
    Object.assign(entry, { value: undefined, error: /** @type {Error} */ (error).message })
  }
  entry.at = Date.now()
  draw()
}

/** @param {Task} one @param {() => void} draw */
export function changesOf(one, draw) {
  const { at = 0, value, error } = known.get(keyOf(one)) ?? {}
  if (Date.now() - at > FRESH_MS) loadChanges(one, draw)
  if (!value) return h('p', { class: 'quiet' }, error ? unknown(error) : 'Loading the commits …')
  const { current, commits, dropped = [], problem } = value
  const count = `${commits.length}${value.has_more ? '+' : ''} ${commits.length === 1 ? 'commit' : 'commits'}`
  const heading = !current ? 'Latest commits' : value.is_rollback ? `Reverts ${count}` : `${count} since that deployment`
  return h('div', { class: 'changes' },
    h('p', {}, current ? ['Deployed now: ', summaryOf(current)] : 'Nothing has been deployed here yet.'),
    h('p', { class: 'quiet' }, problem ? unknown(problem) : value.is_retirement ? 'This task retires the environment.' : heading),
    listOf(commits, heading),
    dropped.length > 0 && h('p', {}, DROPPED), listOf(dropped, DROPPED))
}

/** @param {Commit[]} commits @param {string} label */
const listOf = (commits, label) => commits.length > 0 && h('ul', { class: 'plain', tabindex: 0, 'aria-label': label },
  commits.map((commit) => h('li', { key: commit.commit },
    commitLink(commit), ' ', h('bdi', {}, commit.subject), ' ', h('bdi', { class: 'quiet' }, commit.author))))

/** @param {string} problem */
const unknown = (problem) => h('bdi', {}, sentence(`cannot list the commits: ${problem}`))
