// @ts-check
// The dialogs in which a project admin picks repositories from a Git provider's list, and watches them being added.

import { may } from '../access.js'
import { get, pause } from '../api.js'
import { create, CREATE_ONLY } from '../create.js'
import { dialog } from '../dialog.js'
import { h } from '../dom.js'
import { ask } from '../listed.js'
import { errorView } from '../notices.js'
import { badge } from '../pieces.js'
import { address, link } from '../router.js'
import { said } from '../said.js'
import { field, warning, WORDS } from './fields.js'

/**
 * @typedef {import('../listed.js').Frame} Frame
 * @typedef {import('./providers.js').Forge} Forge
 * @typedef {{path: string, name: string?, problem: string}} Available
 * @typedef {{url: string, has_arrived: boolean, problem: string, hint: string}} Hook
 * @typedef {{path: string, notes: string[], failedHook?: Hook, error?: unknown}} Outcome
 */

const AT_ONCE = 3 // browsers open six connections to a host
const WAITS_MAX = 3 // for the Git provider's rate limit, for each repository
const PATH = /^[\w.+-]+(\/[\w.+-]+)+$/

/** @param {Frame} frame @param {Forge[]} forges @param {Forge} forge */
export function askRepositories(frame, forges, forge = forges[0]) {
  const picker = pickerOf(frame, forge)
  const patterns = () => [...new Set([...picker.chosen].map((path) => path.replace(/[^/]+$/, '*')))]
    .filter((pattern) => !forge.followed?.includes(pattern.toLowerCase()))
  /** @param {{target: HTMLSelectElement}} event */
  const change = ({ target }) => askRepositories(frame, forges, forges[target.selectedIndex])
  ask('Add repositories', () => [
    forges.length > 1 && h('label', { key: 'forge' }, 'Git provider', h('select', { value: forge.name, on: { change } }, forges.map(({ name }) => h('option', { value: name }, name)))),
    picker.view(),
    may('operator') && patterns().length > 0 && h('label', { key: 'follows', class: 'check' }, h('input', { type: 'checkbox', name: 'follows' }),
      `Follow ${patterns().join(', ')}: also add all others, and new ones`),
    optionFields(),
  ], 'Add', async (typed) => {
    if (picker.chosen.size === 0) return frame.say('Select at least one repository')
    const body = optionsOf(forge, typed)
    for (const path of typed.follows ? patterns() : []) {
      if (!await follow(frame, forge, { ...body, path })) return
    }
    await addAll(frame, [...picker.chosen], body)
  })
}

/** @param {Frame} frame @param {Forge} forge */
export const askPattern = (frame, forge) => ask('Follow a pattern', () => [
  field('Pattern', 'path', { required: true, placeholder: 'such as shop/* or shop/api-*' }),
  h('p', { class: 'hint' }, 'Pistage adds each matching repository within two minutes, also new ones. Whoever can create one can run pipelines in this project.'),
  optionFields(),
], 'Follow', async (typed) => {
  if (await follow(frame, forge, { ...optionsOf(forge, typed), path: typed.path })) dialog.close()
})

const optionFields = () => [
  h('label', { key: 'comments', class: 'check' }, h('input', { type: 'checkbox', name: 'comments' }), 'Comment on pull requests with their results'),
  h('details', { key: 'untrusted' }, h('summary', {}, 'Untrusted runs'),
    field('Untrusted branches', 'branches', { placeholder: 'such as try/* bot/**' }),
    field('Untrusted authors', 'authors', { placeholder: 'user names at the Git provider' })),
]

/** @param {Forge} forge @param {Record<string, string>} typed */
const optionsOf = (forge, { branches, authors, comments }) => (
  { forge: forge.name, untrusted_branches: branches.match(WORDS), untrusted_authors: authors.match(WORDS), ...(comments && { comments: true }) })

/** @param {Frame} frame @param {Forge} forge @param {{path: string}} body */
const follow = (frame, forge, body) => frame.act(`Following ${body.path}`, 'PUT', `/forges/${encodeURIComponent(forge.name)}/followed`, body, {}, CREATE_ONLY)

/** @param {Frame} frame @param {Forge} forge */
function pickerOf(frame, forge) {
  /** @type {Set<string>} */
  const chosen = new Set()
  /** @type {{items: Available[], error?: unknown}?} */
  let listed = null
  let typed = ''
  get(`/forges/${encodeURIComponent(forge.name)}/repositories`).catch((error) => ({ items: [], error })).then((answer) => {
    listed = answer
    frame.draw()
  })
  /** @param {{target: HTMLInputElement}} event */
  const input = ({ target }) => {
    typed = target.value
    frame.draw()
  }
  /** @param {Available[]} some @param {unknown} label @param {string} key */
  const checkbox = (some, label, key) => {
    const paths = some.filter(({ name, problem }) => !name && !problem).map(({ path }) => path)
    /** @param {{target: HTMLInputElement}} event */
    const change = ({ target }) => {
      for (const path of paths) chosen[target.checked ? 'add' : 'delete'](path)
      frame.draw()
    }
    const checked = paths.length > 0 && paths.every((path) => chosen.has(path))
    return h('label', { key, class: 'check' }, h('input', { type: 'checkbox', checked, disabled: paths.length === 0, on: { change } }), h('span', {}, label))
  }
  /** @param {Available[]} items */
  const options = (items) => {
    const part = typed.trim().toLowerCase()
    const shown = items.filter(({ path }) => path.toLowerCase().includes(part))
    const isUnlisted = PATH.test(part) && !shown.some(({ path }) => path.toLowerCase() === part)
    return [
      shown.length > 1 && checkbox(shown, h('b', {}, `All ${shown.length}`), '*'),
      shown.map((one) => checkbox([one], [h('bdi', {}, one.path), ' ', h('span', { class: 'quiet' }, one.problem ? said(one.problem) : one.name && 'added')], one.path)),
      isUnlisted ? checkbox([{ path: typed.trim(), name: null, problem: '' }], [typed, h('span', { class: 'quiet' }, ' not listed')], '?')
        : shown.length === 0 && h('p', { class: 'quiet' }, part ? 'No match' : "The provider's credentials have access to no repository."),
    ]
  }
  const view = () => [
    field('Find or type a path', 'find', { type: 'search', value: typed, placeholder: 'such as shop/prices', on: { input } }),
    listed?.error && errorView(listed.error),
    h('fieldset', { key: forge.name + '/' }, h('legend', {}, `${chosen.size} selected`), h('div', { class: 'picked' }, listed ? options(listed.items) : 'Loading …')),
    forge.install_url && h('a', { href: forge.install_url }, 'Give the App access to more repositories'),
  ]
  return { chosen, view }
}

/** @param {Frame} frame @param {string[]} paths @param {object} body */
async function addAll(frame, paths, body) {
  /** @type {Outcome[]} */
  const outcomes = []
  dialog.open('Add repositories', () => [
    h('p', { role: 'status' }, `Added ${outcomes.filter(({ error }) => !error).length} of ${paths.length}. `,
      outcomes.length < paths.length ? 'Keep this page open while Pistage tests their webhooks.' : 'From here on, pushes start runs.'),
    h('progress', { max: paths.length, value: outcomes.length, 'aria-label': 'Progress' }),
    h('ul', { class: 'picked' }, outcomes.map(({ path, notes, failedHook, error }) => h('li', { key: path },
      error ? [h('bdi', {}, path), errorView(error)]
        : [link(address(['repositories', path]), h('bdi', {}, path)), failedHook && [' ', badge('polled', 'waiting')], notes.map(warning)]))),
    webhookProblems(outcomes.flatMap(({ failedHook }) => failedHook ?? [])),
  ])
  const waiting = paths.values()
  await Promise.all(Array.from({ length: AT_ONCE }, async () => {
    for (const path of waiting) {
      outcomes.push(await add(frame, path, body))
      frame.draw()
    }
  }))
}

/**
 * Explain each cause once, since the repositories of a Git provider usually share it.
 * @param {Hook[]} hooks
 */
export const webhookProblems = (hooks) => hooks.length > 0 && h('section', { class: 'webhook-problems', 'aria-label': 'Webhook problems' },
  Array.from(Map.groupBy(hooks, ({ problem, hint }) => hint || problem).values(), ([{ url, problem, hint }, ...others]) => [
    warning(`Cannot confirm the webhook to ${url}${others.length ? ` (and ${others.length} more)` : ''}: ${problem}`),
    hint && h('p', { class: 'hint' }, h('bdi', {}, said(hint))),
  ]),
  h('p', {}, 'Pistage polls every 30 seconds until a delivery arrives. To try again, select ', h('b', {}, 'Repair webhook'), " on the repository's page."))

/** @param {Frame} frame @param {string} path @param {object} body @returns {Promise<Outcome>} */
async function add(frame, path, body, waits = 0) {
  try {
    /** @type {{hook: Hook?, problem: string, warnings: string[], files: {path: string, findings: {message: string}[]}[]}} */
    const { hook, problem, warnings, files } = await create(`/repositories/${encodeURIComponent(path)}`, { path, ...body })
    const notes = [
      problem && `Cannot read the repository: ${problem}`,
      ...files.flatMap((file) => file.findings.map(({ message }) => `${file.path}: ${message}`)),
      ...warnings,
    ]
    return { path, notes: notes.filter(Boolean), failedHook: hook && !hook.has_arrived ? hook : undefined }
  } catch (/** @type {any} */ error) {
    if (!error.waitS || waits === WAITS_MAX) return { path, notes: [], error }
    frame.say(`Waiting ${Math.ceil(error.waitS)} s for the Git provider's rate limit`)
    await pause(1000 * error.waitS)
    return add(frame, path, body, waits + 1)
  }
}
