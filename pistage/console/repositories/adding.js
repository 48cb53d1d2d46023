// @ts-check
// Dialogs in which a cluster administrator adds a Git provider ("forge") and a project admin adds a repository.

import { dialog } from '../dialog.js'
import { h } from '../dom.js'
import { ask } from '../listed.js'
import { inText } from '../marks.js'
import { address, link } from '../router.js'
import { said } from '../said.js'

/** @typedef {import('../listed.js').Frame} Frame */

const KINDS = [['gitea', 'Gitea or Forgejo'], ['github', 'GitHub'], ['gitlab', 'GitLab']]
const WORDS = /[^\s,]+/g
const TYPED = { required: true, spellcheck: 'false', autocapitalize: 'off' }

/** @param {Frame} frame @param {() => void} done */
export const askForge = (frame, done) => ask('Add a Git provider', () => [
  h('label', {}, 'Name', h('input', { ...TYPED, name: 'forge', value: 'git' })),
  h('label', {}, 'Type', h('select', { name: 'kind' }, KINDS.map(([value, word]) => h('option', { value }, word)))),
  h('label', {}, 'URL', h('input', { ...TYPED, name: 'url', type: 'url', placeholder: 'with https:// and without a path' })),
  h('label', {}, 'Access token', h('input', { ...TYPED, name: 'token', type: 'password', autocomplete: 'new-password' })),
  h('p', { class: 'hint' }, 'Use the token of an account with admin access to the repositories. The token is never shown again.'),
], 'Add', async ({ forge, ...body }) => {
  const added = await frame.act(inText`Added ${forge}`, 'PUT', `/forges/${encodeURIComponent(forge)}`, body)
  if (added) finish(forge, added.warnings, null, done)
})

/** @param {Frame} frame @param {{name: string}[]} forges @param {() => void} done */
export const askRepository = (frame, forges, done) => ask('Add a repository', () => [
  h('label', {}, 'Git provider', h('select', { name: 'forge' }, forges.map(({ name }) => h('option', { value: name }, name)))),
  h('label', {}, 'Repository path', h('input', { ...TYPED, name: 'path', placeholder: 'such as shop/prices' })),
  h('label', {}, 'Untrusted branches', h('input', { ...TYPED, required: false, name: 'branches', placeholder: 'optional, such as try/* bot/**' })),
  h('label', {}, 'Untrusted authors', h('input', { ...TYPED, required: false, name: 'authors', placeholder: 'optional: usernames at the Git provider' })),
  h('label', { class: 'check' }, h('input', { type: 'checkbox', name: 'comments' }), 'Comment on pull requests with their results'),
  h('p', { class: 'hint' }, 'Pistage creates a webhook and tests it, which can take 30 seconds.'),
], 'Add', async ({ branches, authors, comments, ...place }) => {
  const body = { forge: place.forge, path: place.path, untrusted_branches: branches.match(WORDS), untrusted_authors: authors.match(WORDS), ...(comments && { comments: true }) }
  const added = await frame.act(inText`Added ${body.path}`, 'PUT', `/repositories/${encodeURIComponent(body.path)}`, body)
  if (!added) return
  /** @type {{hook: {has_arrived: boolean, problem: string}?, files?: {path: string, findings: {message: string}[]}[]}} */
  const { hook, files = [] } = added
  const warnings = [
    hook && !hook.has_arrived && `The webhook test failed, so Pistage polls the repository: ${hook.problem}`,
    added.problem && `Cannot read the repository: ${added.problem}`,
    ...files.flatMap(({ path, findings }) => findings.map(({ message }) => `${path}: ${message}`)),
    ...added.warnings,
  ]
  finish(added.name, warnings.filter(Boolean), link(address(['repositories', added.name]), 'Open repository', { class: 'button' }), done)
})

/** @param {string} name @param {string[]} warnings @param {unknown} next @param {() => void} done */
function finish(name, warnings, next, done) {
  done()
  if (!warnings.length) dialog.close()
  else dialog.open(inText`Added ${name}`, () => [warnings.map((text) => h('p', { class: 'is-waiting' }, '! ', h('bdi', {}, said(text)))), next])
}
