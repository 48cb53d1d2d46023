// @ts-check
// Linked accounts: the button that starts a link, the offer beside a new Git provider, and an administrator's link for another user.

import { me } from '../access.js'
import { get } from '../api.js'
import { dialog } from '../dialog.js'
import { h, inParts } from '../dom.js'
import { ask } from '../listed.js'
import { inText } from '../marks.js'
import { base, pathOf } from '../router.js'

/**
 * @typedef {import('../listed.js').Frame} Frame
 * @typedef {{provider: string, account_id: string, logins: string[], is_sso?: boolean, is_self?: boolean}} Account
 * @typedef {{provider: string?, label: string?, has_password: boolean, accounts: Account[], proven?: Account}} OwnAccounts
 */

export const OWN_ACCOUNTS = '/session/accounts'

/** @type {WeakMap<object, OwnAccounts?>} By the loaded list of Git providers, so that each change is followed by one request. */
const loaded = new WeakMap()

/** @param {Account} account */
export const nameOfAccount = ({ logins, account_id: id }) => logins.join(', ') || `#${id}`

/** Return the current page as a path for `next`. */
const thisPage = () => `${pathOf(location)}${location.search}`

/**
 * Render the button that leads to the provider's login, and back to the page `next` once the account is linked.
 * @param {string} label @param {string} next
 */
export const linkButton = (label, next, isMain = false) => h('a', {
  class: ['button', isMain && 'main'], target: '_self', href: `${base}/api/v1/sso/login?${new URLSearchParams({ link: '1', next })}`,
}, `Link your ${label} account`)

/**
 * Offer a user to link an account, if one of the Git providers has the login and the user has no account there.
 * @param {Frame} frame @param {{url: string}[]} forges
 */
export function linkOffer(frame, forges) {
  if (!loaded.has(forges) && me()?.kind === 'local') {
    loaded.set(forges, null)
    get(OWN_ACCOUNTS, { project: null }).then((own) => { loaded.set(forges, own); frame.draw() }, () => {}) // an older master has no such route
  }
  const own = loaded.get(forges)
  if (!own?.label || own.accounts.some(({ provider }) => provider === own.provider)) return null
  if (!forges.some(({ url }) => url.toLowerCase() === own.provider)) return null
  return h('p', { key: 'link-offer' }, linkButton(own.label, thisPage()), ' ',
    h('span', { class: 'is-waiting' }, 'Otherwise, deployments of your pushes can need two approvers.'))
}

/**
 * Ask a cluster administrator which user owns a pusher's account.
 * @param {Frame} frame @param {Record<string, any>} remedy The remedy `link_pusher`. @param {() => void} changed
 */
export function askWhoseAccount(frame, { forge, account_id: id, login }, changed) {
  ask(inText`Link ${login} to a user`, () => [
    h('p', {}, inParts`Which user owns the account ${login} at ${forge}? That user cannot approve the runs that it causes.`),
    h('label', {}, 'Username', h('input', { name: 'user', required: true, spellcheck: 'false', autocapitalize: 'off' })),
  ], 'Link account', async ({ user }) => {
    const body = { forge, account_id: id, login }
    if (!await frame.act(inText`Linked ${login} to ${user}`, 'POST', `/users/${encodeURIComponent(user)}/link`, body)) return
    dialog.close()
    changed()
  })
}
