// @ts-check
// All that the page of a run says of its commit.

import { h, inParts } from '../dom.js'
import { address, link } from '../router.js'
import { face, outside } from './git.js'

/** Who asks to merge what. @param {import('./git.js').Pull} pull */
export const mergeOf = ({ author, branch, base, is_fork: isFork }) => [
  author && inParts`${author}: `, h('bdi', {}, branch), isFork && ' of a fork', inParts` into ${base}`,
]

/** @param {import('./git.js').Git} git */
export function commitOf(git) {
  const pull = git.pull_request
  const [subject, rest] = [h('bdi', {}, git.subject), git.message.trim().split('\n').slice(1).join('\n').trim()]
  return h('section', { class: 'commit', 'aria-label': 'Commit' },
    rest ? h('details', {}, h('summary', {}, subject), h('pre', {}, h('bdi', {}, rest))) : h('p', {}, subject),
    h('p', { class: 'face' },
      git.repository ? link(address(['repositories', git.repository]), h('bdi', {}, git.repository)) : 'a working tree',
      face(git), h('code', {}, git.file)),
    pull && h('p', { class: 'quiet' }, outside(pull.url, h('bdi', {}, pull.title || 'Pull request')), ' · ', mergeOf(pull)))
}
