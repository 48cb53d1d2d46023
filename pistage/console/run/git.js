// @ts-check
// The commit that a run is of, in a line.

import { h, inParts } from '../dom.js'
import { badge } from '../pieces.js'
import { address, link } from '../router.js'

/**
 * @typedef {{number: number, title: string, author: string, branch: string, base: string, is_fork: boolean, url: string}} Pull
 * @typedef {Record<string, string> & {commit: string, pull_request: Pull?}} Git As in the API.
 */

/** A link to a forge, if the address is one of HTTP. @param {string} url @param {unknown} content */
export const outside = (url, content) => (/^https?:\/\//.test(url) ? h('a', { href: url, target: '_blank', rel: 'noreferrer' }, content) : content)

/** @param {{commit: string, commit_url?: string}} git */
export const commitLink = ({ commit, commit_url: url = '' }) => outside(url, h('code', {}, commit.slice(0, 7)))

/** @param {Pull} pull */
export const pullLink = (pull) => [outside(pull.url, `PR #${pull.number}`), pull.is_fork && [' ', badge('fork', 'waiting')]]

/** The filters for the runs of the same head. @param {Git} git */
export const sameHead = ({ repository, branch, tag, pull_request: pull }) => ({ repository, branch, tag, pull_request: branch ? null : pull?.number })

/** A fork's branch is not named: it may be called `main`. @param {Git} git */
export const headLinks = (git) => [
  (git.branch || git.tag) && link(address('runs', sameHead(git)), git.branch || `tag ${git.tag}`, { class: 'label' }),
  git.pull_request && h('span', {}, pullLink(git.pull_request))]

/** @param {Git} git */
export const face = (git) => h('span', { class: 'face' }, headLinks(git), commitLink(git), git.author && h('span', {}, inParts`by ${git.author}`))
