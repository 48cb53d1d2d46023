// @ts-check
// The first steps with repositories: an operator adds a forge, and an admin a repository of it.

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
export const askForge = (frame, done) => ask('Add a forge', () => [
  h('label', {}, 'Name', h('input', { ...TYPED, name: 'forge', value: 'git' })),
  h('label', {}, 'Kind', h('select', { name: 'kind' }, KINDS.map(([value, word]) => h('option', { value }, word)))),
  h('label', {}, 'Address', h('input', { ...TYPED, name: 'url', type: 'url', placeholder: 'as in a browser, without a path' })),
  h('label', {}, 'Token', h('input', { ...TYPED, name: 'token', type: 'password', autocomplete: 'new-password' })),
  h('p', { class: 'hint' }, 'The token of a user at the forge who administers the repositories. Nobody can read it back.'),
], 'Add', async ({ forge, ...body }) => {
  const added = await frame.act(inText`${forge} is added`, 'PUT', `/forges/${encodeURIComponent(forge)}`, body)
  if (added) finish(forge, added.warnings, null, done)
})

/** @param {Frame} frame @param {{name: string}[]} forges @param {() => void} done */
export const askRepository = (frame, forges, done) => ask('Add a repository', () => [
  h('label', {}, 'Forge', h('select', { name: 'forge' }, forges.map(({ name }) => h('option', { value: name }, name)))),
  h('label', {}, 'Path at the forge', h('input', { ...TYPED, name: 'path', placeholder: 'such as shop/prices' })),
  h('label', {}, 'Untrusted branches', h('input', { ...TYPED, required: false, name: 'branches', placeholder: 'optional, such as try/* bot/**' })),
  h('label', {}, 'Untrusted authors', h('input', { ...TYPED, required: false, name: 'authors', placeholder: 'optional: logins at the forge' })),
  h('p', { class: 'hint' }, 'This makes its hook and tries a delivery, which can take half a minute.'),
], 'Add', async ({ branches, authors, ...place }) => {
  const body = { forge: place.forge, path: place.path, untrusted_branches: branches.match(WORDS), untrusted_authors: authors.match(WORDS) }
  const added = await frame.act(inText`${body.path} is added`, 'PUT', `/repositories/${encodeURIComponent(body.path)}`, body)
  if (!added) return
  /** @type {{hook: {has_arrived: boolean, problem: string}?, files?: {path: string, findings: {message: string}[]}[]}} */
  const { hook, files = [] } = added
  const warnings = [
    hook && !hook.has_arrived && `no delivery has arrived, so the masters poll it: ${hook.problem}`,
    added.problem && `it was not read: ${added.problem}`,
    ...files.flatMap(({ path, findings }) => findings.map(({ message }) => `${path}: ${message}`)),
    ...added.warnings,
  ]
  finish(added.name, warnings.filter(Boolean), link(address(['repositories', added.name]), 'Open it', { class: 'button' }), done)
})

/** @param {string} name @param {string[]} warnings @param {unknown} next @param {() => void} done */
function finish(name, warnings, next, done) {
  done()
  if (!warnings.length) dialog.close()
  else dialog.open(inText`${name} is added`, () => [warnings.map((text) => h('p', { class: 'is-waiting' }, '! ', h('bdi', {}, said(text)))), next])
}
