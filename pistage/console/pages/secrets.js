// @ts-check
// The page of secrets and registry logins. No answer of the API has a value, and the page keeps none.

import { may } from '../access.js'
import { get, send } from '../api.js'
import { confirm, dialog } from '../dialog.js'
import { h } from '../dom.js'
import { inText } from '../marks.js'
import { notices } from '../notices.js'
import { empty } from '../pieces.js'
import { goWith } from '../router.js'
import { personOf } from '../run/starter.js'
import { editSecret } from '../secrets/form.js'
import { addLogin, editPullLogin, editPushLogin } from '../secrets/logins.js'
import { PUSH, audienceOf, isRestricted, registryPath, secretPath, selectorOf, titleOf } from '../secrets/values.js'
import { table } from '../table.js'
import { since } from '../time.js'
import { showWarnings } from '../warnings.js'
import { watched } from '../watched.js'

/**
 * @typedef {import('../secrets/values.js').Page} Page
 * @typedef {import('../secrets/values.js').PullLogin} PullLogin
 * @typedef {import('../secrets/values.js').Secret} Secret
 */

/** @param {{query: URLSearchParams}} place @param {Page['frame']} frame */
export function open({ query }, frame) {
  let wanted = query.has('add') || query.has('bind') ? query : null // the link of a remedy opens a form once
  /** @param {AbortSignal} signal */
  async function load(signal) {
    const [secrets, pulls] = await Promise.all([allOf('/secrets', signal), allOf('/registries', signal)])
    if (wanted) followRemedy(page, wanted, secrets)
    wanted = null
    return { secrets, pulls }
  }
  /** @type {{value: {secrets: Secret[], pulls: PullLogin[]} | null, refresh: () => void, close: () => void}} */
  const stored = watched(frame, load, ['secret', 'registry', 'repository', 'project'])
  /** @type {Page} */
  const page = {
    frame,
    async change(request, said) {
      notices.forget() // the error of an earlier try
      try {
        const answer = await request
        frame.say(said(answer))
        dialog.close()
        showWarnings('Saved with warnings', answer?.warnings?.map((/** @type {{message: string}} */ one) => one.message), () => {})
        stored.refresh()
      } catch (error) {
        frame.fail(error)
      }
    },
  }
  return {
    title: 'Secrets',
    close: stored.close,
    move: () => true, // removing a remedy's query from the address must not close its form
    view: () => [
      h('div', { class: 'title' }, h('h1', {}, 'Secrets'),
        may('editor') && h('button', { class: 'main', on: { click: () => editSecret(page, null) } }, 'Add a secret')),
      stored.value && [secretsView(page, stored.value.secrets), loginsView(page, stored.value)],
    ],
  }
}

/** @param {string} path @param {AbortSignal} signal */
async function allOf(path, signal) {
  const found = []
  for (let cursor = ''; cursor !== null;) {
    const { items, next } = await get(path, { limit: 500, cursor }, { signal })
    found.push(...items)
    cursor = next
  }
  return found
}

/**
 * Open the form that a remedy's link asks for. A secret that has been bound since then is not offered to another repository.
 * @param {Page} page @param {URLSearchParams} query @param {Secret[]} secrets
 */
function followRemedy(page, query, secrets) {
  const suggested = {
    repositories: query.getAll('repository'), environments: query.getAll('environment'), branches: query.getAll('branch'), tags: query.getAll('tag'),
  }
  const unbound = secrets.find(({ name, reach }) => name === query.get('bind') && reach === 'no_repository')
  goWith({ add: null, bind: null, repository: null, environment: null, branch: null, tag: null })
  const name = query.get('add') ?? query.get('bind') ?? ''
  const isLogin = name.startsWith(PUSH)
  if (query.has('add') && may('editor')) {
    if (isLogin) addLogin(page, { host: name.slice(PUSH.length), ...suggested })
    else editSecret(page, null, { name, ...suggested })
  } else if (unbound && may('admin')) {
    const edit = isLogin ? editPushLogin : editSecret
    edit(page, unbound, suggested)
  }
}

/** @param {Page} page @param {Secret[]} all */
function secretsView(page, all) {
  const secrets = all.filter(({ name }) => !name.startsWith(PUSH))
  if (!secrets.length) {
    return empty('No secrets', h('p', {}, may('editor') && 'Add a secret here first. ',
      'A step uses a secret with ', h('code', {}, 'secrets: {VARIABLE: NAME}'), '. Stored values are never shown.'))
  }
  return table(['Secret', 'Available to', 'Updated', ''], secrets.map((secret) => h('tr', { key: keyOf(secret) },
    h('td', { class: 'name' }, h('code', {}, secret.name)),
    audienceCell(secret),
    updatedCell(secret),
    buttonsCell(page, secret, () => editSecret(page, secret)))), { key: 'secrets', 'aria-label': 'Secrets' })
}

/** @param {Page} page @param {{secrets: Secret[], pulls: PullLogin[]}} stored */
function loginsView(page, { secrets, pulls }) {
  const pushes = secrets.filter(({ name }) => name.startsWith(PUSH))
  const rows = [...pulls.map((login) => pullRow(page, login)), ...pushes.map((login) => pushRow(page, login))]
  return h('section', { key: 'logins', class: 'logins', 'aria-labelledby': 'logins' },
    h('div', { class: 'title' }, h('h2', { id: 'logins' }, 'Registry logins'),
      may('editor') && h('button', { on: { click: () => addLogin(page) } }, 'Add a registry login')),
    rows.length ? table(['Registry', 'Available to', 'Updated', ''], rows, { 'aria-label': 'Registry logins' })
      : h('p', { class: 'quiet' }, 'A login lets agents pull private images, or lets builds push them.'))
}

/** @param {Page} page @param {PullLogin} login */
function pullRow(page, login) {
  const title = `the login for pulls from ${login.name}`
  const remove = () => confirm(inText`Remove ${title}`, 'Agents will pull from this registry without a login.', 'Remove login',
    () => page.change(send('DELETE', registryPath(login.name)), () => inText`Removed ${title}`))
  return h('tr', { key: login.name },
    registryCell(login.name, login.username ? inText`pulls as ${login.username}` : 'pulls'),
    h('td', { 'data-name': 'available to' }, login.untrusted ? 'all runs, including untrusted runs' : 'all trusted runs'),
    updatedCell(login),
    h('td', {}, may('editor') && h('div', { class: 'actions' },
      (may('admin') || !login.source) && button('Edit', title, () => editPullLogin(page, login)),
      (may('admin') || !(login.source || login.untrusted)) && button('Remove', title, remove))))
}

/** @param {Page} page @param {Secret} login */
const pushRow = (page, login) => h('tr', { key: keyOf(login) },
  registryCell(login.name.slice(PUSH.length), 'pushes'),
  audienceCell(login),
  updatedCell(login),
  buttonsCell(page, login, () => editPushLogin(page, login)))

/** @param {Secret} secret */
const keyOf = (secret) => `${secret.name} ${secret.environment_ids} ${secret.repositories}`

/** @param {string} host @param {string} purpose */
const registryCell = (host, purpose) => h('td', { class: 'name' }, h('code', {}, host), h('span', { class: 'reason' }, purpose))

/** @param {Secret} secret */
const audienceCell = (secret) => h('td', { 'data-name': 'available to' }, audienceOf(secret),
  secret.reach === 'no_repository' && h('p', { class: 'is-waiting' },
    may('admin') ? 'Select Edit to choose a repository or an environment.' : 'A project admin must choose a repository or an environment.'),
  secret.suspended?.map(({ repository, reason }) => h('p', { class: 'is-failed' }, inText`Suspended for ${repository}: ${reason}`)))

/** @param {{at: string, owner: string}} stored */
const updatedCell = ({ at, owner }) => h('td', { 'data-name': 'updated' }, since(at), h('span', { class: 'reason' }, inText`by ${personOf(owner)}`))

/** @param {Page} page @param {Secret} secret @param {() => void} edit */
function buttonsCell({ change }, secret, edit) {
  const title = titleOf(secret)
  const noun = secret.name.startsWith(PUSH) ? 'login' : 'secret'
  /** @param {string} method @param {object | undefined} body */
  const request = (method, body) => send(method, secretPath(secret.name), body, selectorOf(secret))
  const renew = () => confirm(inText`Renew ${title}`,
    `The ${noun} becomes available to the repositories and branches that currently have these names. Make sure that they are protected.`,
    `Renew ${noun}`, () => change(request('PUT', { repositories: secret.repositories }), () => inText`Renewed ${title}`))
  const remove = () => confirm(inText`Remove ${title}`, `Steps that use this ${noun} will fail until it is added again.`,
    `Remove ${noun}`, () => change(request('DELETE', undefined), () => inText`Removed ${title}`))
  return h('td', {}, may('editor') && h('div', { class: 'actions' },
    may('admin') && Boolean(secret.suspended?.length) && button('Renew', title, renew),
    (may('admin') || !secret.source) && button('Edit', title, edit),
    (may('admin') || !isRestricted(secret)) && button('Remove', title, remove)))
}

/** @param {string} verb @param {string} title @param {() => void} click */
const button = (verb, title, click) => h('button', { key: verb, 'aria-label': `${verb} ${title}`, on: { click } }, verb)
