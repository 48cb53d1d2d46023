// @ts-check
// The table of a project's Git providers ("forges"), and the dialogs in which a cluster administrator connects one.

import { may, ROLES } from '../access.js'
import { linkOffer } from '../accounts/links.js'
import { addressOf } from '../api.js'
import { createIf } from '../create.js'
import { confirm, dialog } from '../dialog.js'
import { h } from '../dom.js'
import { ask } from '../listed.js'
import { inText } from '../marks.js'
import { base } from '../router.js'
import { table } from '../table.js'
import { showWarnings } from '../warnings.js'
import { askPattern } from './adding.js'
import { field, problemView, WORDS } from './fields.js'

/**
 * @typedef {import('../listed.js').Frame} Frame
 * @typedef {{name: string, kind: string, url: string, app_id: string?, repositories: number, problems?: import('./fields.js').Problem[], authority?: string, has_clone_token: boolean,
 *   install_url?: string?, client_id?: string?, groups?: Record<string, string>, followed?: string[]}} Forge
 */

/** @type {Record<string, {label: string, kind: string, host?: string, token?: string, clone?: string}>} The ways to connect. */
const WAYS = {
  app: { label: 'GitHub: create an App', kind: 'github', host: 'github.com' },
  key: { label: 'GitHub: use the key of an App', kind: 'github', host: 'github.com', clone: 'read access to Contents' },
  password: { label: 'Gitea or Forgejo: create tokens', kind: 'gitea' },
  gitlab: { label: 'GitLab', kind: 'gitlab', host: 'gitlab.com', token: 'the scope api, in the account of a Maintainer', clone: 'the scope read_repository' },
  github: { label: 'GitHub: use my tokens', kind: 'github', host: 'github.com', token: 'read access to Contents and Pull requests, and write access to Commit statuses and Webhooks', clone: 'read access to Contents' },
  gitea: { label: 'Gitea or Forgejo: use my tokens', kind: 'gitea', token: 'the scopes write:repository, write:issue, read:user and read:organization', clone: 'the scope read:repository' },
}
const SECRET = { type: 'password', autocomplete: 'new-password' }

/** @param {string} name */
const routeOf = (name) => `/forges/${encodeURIComponent(name)}`

/** @param {Frame} frame @param {Forge[]} forges */
export const providers = (frame, forges) => h('section', { 'aria-label': 'Git providers', class: 'providers' },
  h('div', { class: 'title' }, h('h2', {}, 'Git providers'),
    may('operator') && h('button', { on: { click: () => askForge(frame, forges) } }, 'Add a Git provider')),
  linkOffer(frame, forges),
  table(['Provider', 'Login', 'Followed', ''], forges.map((one) => h('tr', { key: one.name },
    h('td', { class: 'name' }, h('bdi', {}, one.name), h('span', { class: 'reason' }, one.url), one.problems?.map((problem) => problemView(problem, problem.remedy && may('operator') ? 'Select Replace tokens.' : undefined))),
    h('td', {}, Object.entries(one.groups ?? {}).map(([group, role]) => h('div', {}, h('code', {}, group), ` logs in as ${role}`))),
    h('td', {}, one.followed?.map((pattern) => h('div', { key: pattern }, h('code', {}, pattern), may('operator') && h('button', {
      class: 'plain', 'aria-label': inText`Unfollow ${pattern}`,
      on: { click: () => frame.act(inText`Unfollowed ${pattern}`, 'DELETE', `${routeOf(one.name)}/followed`, undefined, { pattern }) },
    }, '×')))),
    h('td', {}, may('operator') && actionsOf(frame, one))))))

/** @param {Frame} frame @param {Forge} forge */
function actionsOf(frame, forge) {
  const remove = () => confirm(inText`Remove ${forge.name}?`, 'Pistage deletes its credentials, and nobody can log in with it. Also revoke them at the provider.',
    'Remove', () => frame.act(inText`Removed ${forge.name}`, 'DELETE', routeOf(forge.name)))
  return h('p', { class: 'actions' },
    h('button', { on: { click: () => askLogin(frame, forge) } }, 'Edit login'),
    h('button', { on: { click: () => askForge(frame, [], forge) } }, 'Replace tokens'),
    h('button', { on: { click: () => askPattern(frame, forge) } }, 'Follow a pattern'),
    forge.repositories === 0 && h('button', { on: { click: remove } }, 'Remove'))
}

/**
 * Ask for a new provider beside `others`, or reconnect the provider `known` with new credentials.
 * @param {Frame} frame @param {Forge[]} others @param {Forge} [known]
 */
export function askForge(frame, others, known) {
  const ways = Object.keys(WAYS).filter((one) => (known ? one !== 'app' && WAYS[one].kind === known.kind : one !== 'key'))
  let way = known?.kind === 'github' && !known.app_id ? 'github' : ways[0]
  let isMoved = false
  /** @param {{target: HTMLSelectElement}} event */
  const change = ({ target }) => {
    way = target.value
    frame.draw()
  }
  /** @param {{target: HTMLInputElement}} event */
  const input = ({ target }) => {
    isMoved = known !== undefined && urlOf(target.value.trim()) !== known.url
    frame.draw()
  }
  ask(known ? inText`Replace the tokens of ${known.name}` : 'Add a Git provider', () => [
    known && h('p', { key: 'about', class: 'hint' }, 'This also renews and tests the login and all webhooks, which can take half a minute.'),
    h('label', { key: 'type' }, 'Type', h('select', { value: way, on: { change } }, ways.map((value) => h('option', { value }, WAYS[value].label)))),
    field('URL', 'url', { required: true, inputmode: 'url', value: known?.url, placeholder: `such as ${WAYS[way].host ?? 'git.example.org'}`, on: { input } }),
    isMoved && h('label', { key: 'move', class: 'check' }, h('input', { type: 'checkbox', name: 'move', required: Boolean(known?.repositories) }),
      'This is the same server at a new address: its repositories and accounts follow it'),
    field('Name in Pistage', 'forge', { required: true, readonly: Boolean(known), value: known?.name ?? (others.length ? '' : 'git') }),
    credentialFields(way, known),
    loginFields(WAYS[way].kind, Boolean(WAYS[way].clone), known, isMoved),
    h('details', { key: 'authority' }, h('summary', {}, 'Private certificate authority'),
      h('label', {}, "The provider's CA certificate, in PEM", h('textarea', { name: 'authority', rows: 4, spellcheck: 'false', value: known?.authority }))),
  ], 'Connect', (typed) => {
    typed.url = urlOf(typed.url)
    return way === 'app' ? createApp(frame, typed) : connect(frame, WAYS[way].kind, typed, known)
  })
}

/** @param {string} typed */
const urlOf = (typed) => (typed.includes('://') ? typed : 'https://' + typed).replace(/\/+$/, '')

/** @param {string} way @param {Forge} [known] */
function credentialFields(way, known) {
  if (way === 'app') {
    return [
      field('Organization', 'organization', { placeholder: 'empty for your personal account' }),
      h('label', { key: 'polls', class: 'check' }, h('input', { type: 'checkbox', name: 'polls' }), 'GitHub cannot reach this server: poll instead of a webhook'),
      h('label', { key: 'comments', class: 'check' }, h('input', { type: 'checkbox', name: 'comments' }), 'Allow comments on pull requests'),
    ]
  }
  if (way === 'password') {
    return [
      field('User name', 'username', { required: true, placeholder: 'a bot that administers the repositories' }),
      field('Password', 'password', { ...SECRET, required: true }),
      h('p', { class: 'hint' }, 'Pistage creates a token, a read-only clone token and an OAuth application in this account. It does not store the password.'),
    ]
  }
  return [
    way === 'key' ? [
      field('App ID', 'app_id', { required: true, value: known?.app_id }),
      h('label', { key: 'app_key' }, 'Private key, in PEM', h('textarea', { name: 'app_key', required: true, rows: 3, spellcheck: 'false' })),
      h('p', { class: 'hint' }, "Generate one at GitHub, under Private keys in the App's settings."),
    ] : [
      field('Access token', 'token', { ...SECRET, required: true }),
      h('p', { class: 'hint' }, `It needs ${WAYS[way].token}.`),
    ],
    field('Clone token', 'clone_token', { ...SECRET, required: known?.has_clone_token }),
    h('p', { class: 'hint' }, `Agents get this token, which needs only ${WAYS[way].clone}. `,
      way === 'key' ? 'An App needs it only for private submodules.' : 'A strict project needs it for private repositories.'),
  ]
}

/** @param {string} kind @param {boolean} needsClient @param {Forge} [known] */
const loginFields = (kind, needsClient, known, isMoved = false) => h('fieldset', { key: 'login', class: 'fields' }, h('legend', {}, 'Who can log in (optional)'),
  h('p', { class: 'hint' }, `Name existing ${kind === 'gitlab' ? 'groups, such as shop or shop/developers' : 'organizations or teams, such as shop or shop:developers'}. Their members get the role in this project.`),
  h('div', { class: 'pairs' }, [...ROLES].reverse().map((role) => field(`${role[0].toUpperCase()}${role.slice(1)}s`, role, {
    value: Object.entries(known?.groups ?? {}).filter(([, one]) => one === role).map(([group]) => group).join(' '),
  }))),
  needsClient && [
    h('p', { class: 'hint' }, `The login needs an OAuth application with ${kind === 'gitlab' ? 'the scopes openid and profile, and ' : ''}the redirect URI `,
      h('code', {}, `${location.origin}${base}/api/v1/sso/callback`), '.'),
    field('Client ID', 'client_id', { value: known?.client_id, placeholder: kind === 'gitlab' && !known && 'empty: Pistage tries to create it' }),
    field('Client secret', 'client_secret', { ...SECRET, placeholder: known?.client_id && (isMoved ? 'needed again for the new address' : 'unchanged') }),
  ])

/** @param {Record<string, string>} typed */
const loginOf = (typed) => ({
  groups: Object.fromEntries(ROLES.flatMap((role) => (typed[role].match(WORDS) ?? []).map((group) => [group, role]))),
  client_id: typed.client_id,
  client_secret: typed.client_secret,
})

/** @param {Frame} frame @param {Forge} forge */
const askLogin = (frame, forge) => ask(inText`Login with ${forge.name}`, () => [
  loginFields(forge.kind, true, forge),
  h('p', { class: 'hint' }, forge.app_id && "An App needs read access to the organization's Members. ", "Changes apply at each user's next login."),
], 'Save', async (typed) => {
  await save(frame, 'Saved the login', `${routeOf(forge.name)}/login`, loginOf(typed))
})

/** @param {Frame} frame @param {string} kind @param {Record<string, string>} typed @param {Forge} [known] */
async function connect(frame, kind, typed, known) {
  const { forge, url, token, app_id, app_key, clone_token, username, password, authority } = typed
  const body = {
    kind, url, token, app_id, app_key, username, password, authority,
    clone_token: clone_token ?? '', // the form shows all credentials, so it keeps none
    login: changedLogin(typed, known),
    move: typed.move ? true : undefined,
  }
  await save(frame, inText`Connected ${forge}`, routeOf(forge), body, createIf(!known))
}

/**
 * Return the login of a form, or undefined if the user has left it as it is.
 * @param {Record<string, string>} typed @param {Forge} [known]
 */
function changedLogin(typed, known) {
  const login = loginOf(typed)
  /** @param {Record<string, string>} groups */
  const textOf = (groups) => JSON.stringify(Object.entries(groups).sort())
  const hasSameGroups = textOf(login.groups) === textOf(known?.groups ?? {})
  const hasSameClient = !login.client_secret && (!login.client_id || login.client_id === known?.client_id)
  return hasSameGroups && hasSameClient ? undefined : login
}

/** @param {Frame} frame @param {string} title @param {string} route @param {object} body */
async function save(frame, title, route, body, options = {}) {
  const saved = await frame.act(title, 'PUT', route, body, {}, options)
  if (saved) showWarnings(title, saved.warnings, dialog.close)
}

/** @param {Frame} frame @param {Record<string, string>} typed */
async function createApp(frame, typed) {
  const { forge: name, url, organization, authority } = typed
  const body = { name, url, organization, authority, groups: loginOf(typed).groups, comments: Boolean(typed.comments), webhook: !typed.polls }
  if (await frame.act('', 'POST', '/github-app', body)) location.assign(addressOf('/github-app', { project: null }))
}

/**
 * Add the App that GitHub has created, and go on to its installation.
 * @param {Frame} frame @param {URLSearchParams} query
 */
export async function finishApp(frame, query) {
  const app = await frame.act('Created the App', 'POST', '/github-app/callback', { code: query.get('code'), state: query.get('state') })
  if (app) location.replace(app.install_url)
}
