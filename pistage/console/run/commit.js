// @ts-check
// The commit details on a run page.

import { h, inParts } from '../dom.js'
import { address, link } from '../router.js'
import { facts } from '../table.js'
import { face, outside } from './git.js'
import { personOf } from './starter.js'

/**
 * Render a pull request's author, source branch and target branch.
 * @param {import('./git.js').Pull} pull
 */
export const mergeOf = ({ author, branch, base, is_fork: isFork }) => [
  author && inParts`${author}: `, h('bdi', {}, branch), isFork && ' (fork)', inParts` → ${base}`,
]

/**
 * Render a one-line summary of the commit, without its message or the event's sender.
 * @param {import('./git.js').Git} git
 */
export function commitOf(git) {
  if (git.remote) return workingTreeOf(git, git.remote)
  const pull = git.pull_request
  return h('section', { class: 'run-commit', 'aria-label': 'Commit' },
    git.repository ? link(address(['repositories', git.repository]), h('bdi', {}, git.repository)) : 'local working tree',
    face(git), pull && h('span', {}, mergeOf({ ...pull, author: pull.author === git.sender ? '' : pull.author })))
}

/**
 * Render the origin of a remote run. The Git provider may have neither its branch nor its commit, so they are no links.
 * @param {import('./git.js').Git} git @param {{repository: string, user: string}} remote
 */
function workingTreeOf({ branch, commit }, { repository, user }) {
  return h('section', { class: 'run-commit', 'aria-label': 'Working tree' },
    link(address(['repositories', repository]), h('bdi', {}, repository)),
    h('span', { class: 'face' },
      branch && h('bdi', { class: 'label' }, branch),
      h('span', {}, inParts`working tree of ${personOf(user)}`),
      commit && h('span', {}, 'based on ', h('code', {}, commit.slice(0, 7)))))
}

/**
 * Render the full details of the commit.
 * @param {import('./git.js').Git} git
 */
export function commitFacts(git) {
  const pull = git.pull_request
  return facts([
    ['Message', h('bdi', { class: 'value' }, git.message.trim())],
    ['Author', git.author && h('bdi', {}, git.author)],
    ['Commit', git.commit && outside(git.commit_url, h('code', {}, git.commit))],
    ['Pull request', pull && outside(pull.url, h('bdi', {}, pull.title || `#${pull.number}`))],
    ['Pipeline file', git.file && h('code', {}, git.file)],
  ])
}
