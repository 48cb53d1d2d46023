// @ts-check
// The logged-in user's API tokens. A token's secret appears only in the response that creates it.

import { ROLES, may, me } from '../access.js'
import { confirm, dialog } from '../dialog.js'
import { h, inParts } from '../dom.js'
import { ask, listed } from '../listed.js'
import { inText } from '../marks.js'
import { once } from '../once.js'
import { empty } from '../pieces.js'
import { project } from '../router.js'
import { personOf } from '../run/starter.js'
import { table } from '../table.js'
import { ago, since, time } from '../time.js'

/**
 * @typedef {object} Token
 * @property {string} id @property {string} name @property {string | null} project @property {string | null} role
 * @property {string} owner @property {string} at @property {string | null} expires_at @property {string | null} used_at
 * @property {string} [scope]
 */

const DAY_S = 86_400
const DAYS = [1, 7, 30, 90, 365]
const USUAL_DAYS = 90

/** @param {unknown} place @param {import('../listed.js').Frame} frame */
export function open(place, frame) {
  const tokens = listed(frame, '/tokens', { user: me()?.owner, project: null })
  const shown = project() ?? 'default'

  /** @param {Record<string, string>} typed */
  const create = async ({ purpose, role, days }) => {
    const made = await tokens.change('Token created', 'POST', '/tokens', { name: purpose, project: shown, role, age_s: Number(days) * DAY_S })
    if (!made) return
    dialog.open('Your new token', () => [
      h('p', {}, 'Copy the token now: it is shown only once. Pass it to scripts as ', h('code', {}, 'PISTAGE_TOKEN'), '. The token expires at ', time(made.expires_at), '.'),
      once(made.token, frame),
    ])
  }
  const askCreate = () => ask(inText`Create a token for ${shown}`, () => [
    h('label', {}, 'Name', h('input', { name: 'purpose', placeholder: 'such as my laptop' })),
    h('label', {}, 'Maximum role', h('select', { name: 'role' }, ROLES.filter((role) => may(role)).reverse().map((role) => h('option', { value: role }, role)))),
    h('label', {}, 'Expires in', h('select', { name: 'days' },
      DAYS.map((days) => h('option', { value: days, selected: days === USUAL_DAYS }, days === 1 ? '1 day' : `${days} days`)))),
  ], 'Create', create)

  /** @param {Token} token */
  const revoke = ({ id, name }) => confirm(inText`Revoke ${name || id}`, 'Requests that use this token will be rejected.', 'Revoke token',
    () => tokens.change(inText`Revoked ${name || id}`, 'DELETE', `/tokens/${encodeURIComponent(id)}`))

  /** @param {Token} token */
  const row = (token) => h('tr', { key: token.id },
    h('td', { class: 'name' }, h('bdi', {}, token.name || 'unnamed'), h('span', { class: 'reason' }, h('code', {}, token.id))),
    h('td', { 'data-name': 'scope' }, h('bdi', {}, token.scope ? `${token.scope} only` : token.project ?? 'all your projects'), token.role && h('span', { class: 'reason' }, `maximum role: ${token.role}`)),
    h('td', { 'data-name': 'created' }, since(token.at), h('span', { class: 'reason' }, inParts`by ${personOf(token.owner)}`)),
    h('td', { 'data-name': 'last used' }, token.used_at ? since(token.used_at) : 'never'),
    h('td', { 'data-name': 'expires' }, token.expires_at ? time(token.expires_at) : 'never', token.expires_at && h('span', { class: 'reason' }, ago(token.expires_at))),
    h('td', {}, h('div', { class: 'actions' }, h('button', { 'aria-label': inText`Revoke ${token.name || token.id}`, on: { click: () => revoke(token) } }, 'Revoke'))))

  return {
    title: 'My tokens',
    close: tokens.close,
    view() {
      const items = tokens.items()
      return [
        h('div', { class: 'title' }, h('h1', {}, 'My tokens'), may('viewer') && h('button', { class: 'main', on: { click: askCreate } }, 'Create a token')),
        items && (items.length ? table(['Token', 'Scope', 'Created', 'Last used', 'Expires', ''], items.map(row)) : empty('No tokens',
          h('p', {}, 'An API token lets a script act with your permissions. ', may('viewer') && 'Create one token per script, so that you can revoke each separately.'))),
        tokens.more(),
      ]
    },
  }
}
