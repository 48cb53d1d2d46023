// @ts-check
// The list of users, where cluster administrators add, invite, rename, promote and remove users.

import { me } from '../access.js'
import { nameOfAccount } from '../accounts/links.js'
import { askToRemove } from '../departure.js'
import { CREATE_ONLY } from '../create.js'
import { confirm, dialog } from '../dialog.js'
import { h, inParts } from '../dom.js'
import { ask, listed } from '../listed.js'
import { inText } from '../marks.js'
import { once } from '../once.js'
import { empty } from '../pieces.js'
import { address, base, link } from '../router.js'
import { personOf } from '../run/starter.js'
import { table } from '../table.js'
import { since, time } from '../time.js'

/**
 * @typedef {import('../accounts/links.js').Account} Account
 * @typedef {object} User
 * @property {Account[]} [accounts]
 * @property {string} name @property {string} kind @property {boolean} is_operator @property {boolean} is_operator_by_group
 * @property {boolean} has_password @property {Record<string, string>} roles @property {string} owner @property {string} at
 */

const pathOf = (/** @type {string} */ name) => `/users/${encodeURIComponent(name)}`

/** @param {unknown} place @param {import('../listed.js').Frame} frame */
export function open(place, frame) {
  const users = listed(frame, '/users')

  /** @param {string} name */
  const invite = async (name) => {
    const made = await users.change(inText`Created an invitation link for ${name}`, 'POST', `${pathOf(name)}/invitation`, {})
    if (!made) return
    // Use this page's origin, because a master behind a proxy may not know its public URL.
    const url = `${location.origin}${base}/login${new URL(made.url).hash}`
    dialog.open(inText`Invite ${name}`, () => [
      h('p', {}, inParts`Send this link only to ${name}. The link works once, to choose a password, and expires at `, time(made.expires_at), '. It is not shown again.'),
      once(url, frame),
      h('p', { class: 'hint' }, 'To give the user access to a project, add the user to its ', link(address('members'), 'members'), '.'),
    ])
  }
  /** @param {Record<string, string>} typed */
  const add = async ({ user, kind, operator }) => {
    const made = await users.change(inText`Added ${user}`, 'PUT', pathOf(user), { kind, is_operator: Boolean(operator) }, {}, CREATE_ONLY)
    if (made && kind === 'local') await invite(made.name)
  }
  const askAdd = () => ask('Add a user', () => [
    h('label', {}, 'Username', h('input', { name: 'user', required: true, spellcheck: 'false', autocapitalize: 'off' })),
    h('label', {}, 'Type', h('select', { name: 'kind' },
      h('option', { value: 'local' }, 'user account (logs in with a password)'), h('option', { value: 'service' }, 'service account (tokens only)'))),
    h('label', { class: 'check' }, h('input', { type: 'checkbox', name: 'operator' }), 'Cluster administrator (full access)'),
    h('p', { class: 'hint' }, 'Single sign-on (SSO) users are added automatically at their first login.'),
  ], 'Add', add)

  /** @param {User} user */
  const promote = ({ name }) => confirm(inText`Make ${name} a cluster administrator`, 'A cluster administrator has full access to the cluster and to every project.', 'Grant access',
    () => users.change(inText`${name} is a cluster administrator`, 'PUT', `${pathOf(name)}/operator`))
  /** @param {User} user */
  const rename = ({ name }) => ask(inText`Rename ${name}`, () => [
    h('label', {}, 'New name', h('input', { name: 'user', required: true, spellcheck: 'false', autocapitalize: 'off' })),
    h('p', { class: 'hint' }, 'The user keeps all roles, tokens, triggers and approvals. No other user can take the old name.'),
  ], 'Rename', ({ user }) => users.change(inText`Renamed ${name} to ${user}`, 'POST', `${pathOf(name)}/rename`, { name: user }))
  /** @param {User} user */
  const demote = ({ name }) => users.change(inText`${name} is no longer a cluster administrator`, 'DELETE', `${pathOf(name)}/operator`)
  /** @param {User} user */
  const remove = ({ name }) => askToRemove(frame,
    { path: pathOf(name), title: inText`Remove ${name}`, text: 'The user’s roles, tokens and sessions are revoked. Finished runs are kept.', does: 'Remove user' },
    (query) => users.change(inText`Removed ${name}`, 'DELETE', pathOf(name), undefined, query))
  /** @param {User} user @param {Account} account */
  const unlink = ({ name }, account) => {
    const body = { forge: account.provider, account_id: account.account_id }
    // Without an id or a login, the request would remove all accounts at the provider.
    const bodies = account.account_id ? [body] : account.logins.map((login) => ({ ...body, login }))
    const effect = account.is_sso ? 'The user is logged out, cannot log in with it, and loses the roles from its groups.' : 'Its pushes stop counting as the user’s.'
    confirm(inText`Unlink ${nameOfAccount(account)} from ${name}`, effect, 'Unlink account', async () => {
      for (const one of bodies) await users.change(inText`Unlinked ${nameOfAccount(account)}`, 'POST', `${pathOf(name)}/unlink`, one)
    })
  }
  /** @param {User} user @param {Account} account */
  const accountLine = (user, account) => h('span', { class: 'reason' },
    inParts`${nameOfAccount(account)} at ${account.provider}`, account.is_self && ' (linked by the user)', ' ',
    h('button', { 'aria-label': inText`Unlink ${nameOfAccount(account)}: ${user.name}`, on: { click: () => unlink(user, account) } }, 'Unlink'))

  /** @param {User} user */
  const row = (user) => {
    /** @param {string} text @param {() => unknown} click */
    const button = (text, click) => h('button', { key: text, 'aria-label': inText`${text}: ${user.name}`, on: { click } }, text)
    return h('tr', { key: user.name },
      h('td', { class: 'name' }, h('bdi', {}, user.name), h('span', { class: 'reason' }, kindOf(user)),
        (user.accounts ?? []).map((one) => accountLine(user, one))),
      h('td', {}, user.is_operator && h('span', { class: 'label' }, user.is_operator_by_group ? 'cluster administrator (SSO group)' : 'cluster administrator'),
        Object.entries(user.roles).map(([name, role]) => h('span', { class: 'label' }, inParts`${role} of ${name}`))),
      h('td', { 'data-name': 'added' }, since(user.at), h('span', { class: 'reason' }, inParts`by ${personOf(user.owner)}`)),
      // Users get no buttons for their own account, so that they cannot lock themselves out.
      h('td', {}, user.name !== me()?.owner && h('div', { class: 'actions' },
        user.kind === 'local' && button('New invitation', () => invite(user.name)),
        !user.is_operator_by_group && (user.is_operator ? button('Revoke cluster admin', () => demote(user)) : button('Make cluster admin', () => promote(user))),
        button('Rename', () => rename(user)),
        button('Remove', () => remove(user)))))
  }

  return {
    title: 'Users',
    close: users.close,
    view() {
      const items = users.items()
      return [
        h('div', { class: 'title' }, h('h1', {}, 'Users'), h('button', { class: 'main', on: { click: askAdd } }, 'Add a user')),
        items && (items.length ? table(['User', 'Roles', 'Added', ''], items.map(row)) : empty('No users yet',
          h('p', {}, 'Anyone with the cluster token has full access. Users have their own login and a role in each of their projects. Add yourself first, as a cluster administrator.'))),
        users.more(),
      ]
    },
  }
}

/** @param {User} user */
function kindOf({ kind, has_password: hasPassword }) {
  if (kind === 'local') return hasPassword ? 'logs in with a password' : 'no password set'
  return kind === 'sso' ? 'logs in with SSO' : 'service account'
}
