// @ts-check
// Renders a run's Git context (ref and commit) on one line.

import { h, inParts } from '../dom.js'
import { badge } from '../pieces.js'
import { address, link } from '../router.js'

/**
 * @typedef {{number: number, title: string, author: string, branch: string, base: string, is_fork: boolean, url: string}} Pull
 * @typedef {Record<string, string> & {commit: string, pull_request: Pull?, remote?: {repository: string, user: string}}} Git As in the API.
 */

/**
 * Render a link to the Git provider, or only the content if the URL is not HTTP or HTTPS.
 * @param {string} url @param {unknown} content
 */
export const outside = (url, content) => (/^https?:\/\//.test(url) ? h('a', { href: url, target: '_blank', rel: 'noreferrer' }, content) : content)

/** @param {{commit: string, commit_url?: string}} git */
export const commitLink = ({ commit, commit_url: url = '' }) => outside(url, h('code', {}, commit.slice(0, 7)))

/** @param {Pull} pull */
export const pullLink = (pull) => [outside(pull.url, `PR #${pull.number}`), pull.is_fork && [' ', badge('fork', 'waiting')]]

/**
 * Return the filters that select runs of the same branch, tag or pull request.
 * @param {Git} git
 */
export const sameHead = ({ repository, branch, tag, pull_request: pull }) => ({ repository, branch, tag, pull_request: branch ? null : pull?.number })

/**
 * Render links to the run's ref. A fork's branch name is omitted, because it could be a misleading `main`.
 * @param {Git} git
 */
export const headLinks = (git) => [
  (git.branch || git.tag) && link(address('runs', sameHead(git)), git.branch || `tag ${git.tag}`, { class: 'label' }),
  git.pull_request && h('span', {}, pullLink(git.pull_request))]

/** @param {Git} git */
export const face = (git) => h('span', { class: 'face' }, headLinks(git), commitLink(git), git.author && h('span', {}, inParts`by ${git.author}`))
