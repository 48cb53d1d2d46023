// @ts-check
// The user's linked accounts. After a login at the provider, the fragment has a `proof` to confirm, and the `next` page.

import { me } from '../access.js'
import { linkButton, nameOfAccount, OWN_ACCOUNTS } from '../accounts/links.js'
import { get } from '../api.js'
import { dialog } from '../dialog.js'
import { h, inParts } from '../dom.js'
import { ask } from '../listed.js'
import { inText } from '../marks.js'
import { errorView } from '../notices.js'
import { empty } from '../pieces.js'
import { address, base, go } from '../router.js'
import { toLogin } from '../session.js'
import { table } from '../table.js'

/**
 * @typedef {import('../accounts/links.js').Account} Account
 * @typedef {import('../accounts/links.js').OwnAccounts} OwnAccounts
 */

/** @param {{query: URLSearchParams}} place @param {import('../listed.js').Frame} frame */
export function open(place, frame) {
  const returned = new URLSearchParams(location.hash.slice(1))
  const ownPage = address('accounts').slice(base.length)
  const next = returned.get('next') ?? place.query.get('next') ?? ownPage
  let proof = returned.get('proof')
  /** @type {OwnAccounts?} */
  let own = null
  /** @type {{message: string}?} */
  let problem = null

  const load = async () => {
    try {
      own = await get(OWN_ACCOUNTS, { project: null, proof })
    } catch (error) {
      problem = /** @type {{message: string}} */ (error)
      if (proof) return dropProof()
    }
    frame.draw()
  }
  const dropProof = () => {
    proof = null
    history.replaceState(null, '', address('accounts'))
    load()
  }
  const confirmLink = async () => {
    if (!await frame.act('Linked your account', 'POST', OWN_ACCOUNTS, { proof }, { project: null })) return
    dropProof()
    if (next !== ownPage) go(base + next, { replace: true })
  }
  load()

  /** @param {Account} account @param {OwnAccounts} known */
  const row = (account, known) => h('tr', { key: `${account.provider} ${account.account_id}` },
    h('td', { class: 'name' }, h('bdi', {}, nameOfAccount(account)), h('span', { class: 'reason' }, account.provider)),
    h('td', {}, account.is_sso ? 'Identifies your pushes, and logs you in' : 'Identifies your pushes'),
    h('td', {}, hasLoginChoice(account, known) && h('div', { class: 'actions' }, h('button', {
      on: { click: () => askLogin(frame, account, load) },
    }, account.is_sso ? 'Turn off login' : 'Allow login'))))

  /** @param {OwnAccounts} known */
  const list = (known) => [
    known.accounts.length > 0 ? table(['Account', 'Use', ''], known.accounts.map((one) => row(one, known))) : empty('No linked accounts'),
    h('p', { class: 'quiet' }, 'A link tells Pistage which pushes are yours, so that one other person can approve them. Only a cluster administrator can remove a link.'),
    !known.provider && h('p', { class: 'quiet' }, 'No Git provider has a login yet. A cluster administrator can set one up under Repositories, or link your account for you.'),
  ]

  return {
    title: 'Linked accounts',
    view: () => (own?.proven && proof ? question(own.proven, confirmLink, dropProof) : [
      h('div', { class: 'title' }, h('h1', {}, 'Linked accounts'), own?.label && linkButton(own.label, next, own.accounts.length === 0)),
      h('div', { role: 'alert', hidden: !problem }, problem && errorView(problem)),
      own && list(own),
    ]),
  }
}

/** @param {Account} account @param {() => void} confirmLink @param {() => void} cancel */
const question = (account, confirmLink, cancel) => h('div', { class: 'login sheet' },
  h('h1', {}, 'Link this account?'),
  h('p', {}, 'Pushes by ', h('strong', {}, h('bdi', {}, nameOfAccount(account))), inParts` at ${account.provider} will count as pushes by the user ${me()?.owner}.`),
  h('p', { class: 'quiet' }, 'Only a cluster administrator can remove the link. If this account is not yours, cancel, and log out at the provider.'),
  h('p', { class: 'actions' },
    h('button', { class: 'main', on: { click: confirmLink } }, 'Link account'),
    h('button', { on: { click: cancel } }, 'Cancel')))

/** Only one account can log a user in. @param {Account} account @param {OwnAccounts} known */
function hasLoginChoice(account, known) {
  const isEligible = account.is_self && known.has_password && account.provider === known.provider
  return isEligible && (account.is_sso || !known.accounts.some((one) => one.is_sso))
}

/** @param {import('../listed.js').Frame} frame @param {Account} account @param {() => void} changed */
function askLogin(frame, account, changed) {
  const name = nameOfAccount(account)
  const isAllowed = !account.is_sso
  let password = '' // not from the form's values, which are trimmed
  /** @param {{target: HTMLInputElement}} event */
  const input = ({ target }) => { password = target.value }
  ask(isAllowed ? inText`Log in with ${name}` : inText`Stop logging in with ${name}`, () => [
    h('p', {}, isAllowed
      ? inParts`Whoever controls ${name} at ${account.provider} can then log in as ${me()?.owner}, with all of your permissions. Your password keeps working, and the account’s groups give you no roles.`
      : 'This logs you out everywhere, and removes any roles that came from the account’s groups. The account stays linked.'),
    h('label', {}, 'Your Pistage password', h('input', { name: 'password', type: 'password', required: true, autocomplete: 'current-password', on: { input } })),
  ], isAllowed ? 'Allow login' : 'Turn off login', async () => {
    const body = { account_id: account.account_id, is_allowed: isAllowed, password }
    if (!await frame.act('Saved', 'PUT', `${OWN_ACCOUNTS}/login`, body, { project: null })) return
    dialog.close()
    if (isAllowed) changed()
    else toLogin()
  })
}
