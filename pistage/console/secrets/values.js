// @ts-check
// The values of secrets as the API lists them: their titles, their addresses, and who gets them in words.

import { h } from '../dom.js'
import { address, link } from '../router.js'

/**
 * @typedef {object} Secret One value of a secret. The API never sends the value itself.
 * @property {string} name
 * @property {string} at
 * @property {string} owner
 * @property {string} source
 * @property {boolean} untrusted
 * @property {'environments' | 'repositories' | 'no_repository' | 'project'} [reach] Older masters do not send it.
 * @property {string[]} actions
 * @property {string[]} agents
 * @property {string[]} approved_by
 * @property {string[]} repositories
 * @property {string[]} [repository_ids]
 * @property {string[]} branches
 * @property {string[]} tags
 * @property {string[]} environments
 * @property {string[]} [environment_ids]
 * @property {{repository: string, reason: string}[]} [suspended]
 * @property {{message: string}[]} [warnings]
 * @typedef {{name: string, username: string?, source: string, owner: string, at: string, untrusted: boolean}} PullLogin
 * @typedef {object} Page What the forms need from the page.
 * @property {{draw: () => void, say: (text: string) => void, fail: (error: unknown) => void}} frame
 * @property {(request: Promise<any>, said: (answer: any) => string) => Promise<void>} change
 */

/** The prefix of the secrets that are logins for pushes. */
export const PUSH = 'push:'

/** @param {string} name */
export const secretPath = (name) => `/secrets/${encodeURIComponent(name)}`

/** @param {string} host */
export const registryPath = (host) => `/registries/${encodeURIComponent(host)}`

/**
 * Return the query that selects this value among those of its name.
 * @param {Secret} secret
 */
export function selectorOf({ environment_ids: environments, repository_ids: repositories }) {
  return environments?.length ? { environment_id: environments[0] } : { repository_id: repositories?.[0] }
}

/** @param {Secret} secret */
export function titleOf({ name, environments, repositories }) {
  const subject = name.startsWith(PUSH) ? `the login for pushes to ${name.slice(PUSH.length)}` : name
  const places = [environments, repositories].filter((names) => names.length).map((names) => names.join(', '))
  return places.length ? `${subject} for ${places.join(' of ')}` : subject
}

/** @param {Secret} secret */
export function isRestricted(secret) {
  const lists = [secret.actions, secret.agents, secret.approved_by, secret.repositories, secret.environments]
  return secret.untrusted || Boolean(secret.source) || lists.some((list) => list.length)
}

/**
 * Describe who gets a value. The server decides its `reach`, and the other restrictions narrow that.
 * @param {Secret} secret
 */
export function audienceOf(secret) {
  const { actions, agents, approved_by: approvers, branches, tags } = secret
  return [
    reachOf(secret),
    branches.length > 0 && [' on branch ', labels(branches)],
    tags.length > 0 && [branches.length ? ' or tag ' : ' on tag ', labels(tags)],
    actions.length > 0 && [', in steps of ', listed(actions, (name) => link(address(['actions', name]), name, {}))],
    agents.length > 0 && [' on agents with ', labels(agents)],
    approvers.length > 0 && [', if approved by one of ', labels(approvers)],
    secret.untrusted && ', including untrusted runs',
  ]
}

/** @param {Secret} secret */
function reachOf({ reach, environments, repositories }) {
  if (reach === 'project') return 'all runs'
  if (reach === 'no_repository') return 'only runs without a repository'
  if (environments.length) return ['deployments to ', labels(environments), repositories.length > 0 && [' of ', labels(repositories)]]
  return repositories.length ? ['runs of ', labels(repositories)] : 'runs that the project allows'
}

/** @param {string[]} names @param {(name: string) => unknown} view */
const listed = (names, view) => names.flatMap((name, at) => [at > 0 && ', ', view(name)])

/** @param {string[]} names */
const labels = (names) => listed(names, (name) => h('span', { class: 'label' }, name))
