// @ts-check
// The members of the project and their roles. Its admins add, change and remove them.

import { ROLES, may, me } from '../access.js'
import { askToRemove } from '../departure.js'
import { h, inParts } from '../dom.js'
import { ask, listed } from '../listed.js'
import { inText } from '../marks.js'
import { empty } from '../pieces.js'
import { address, link, project } from '../router.js'
import { check } from '../session.js'
import { table } from '../table.js'

/** @typedef {{name: string, kind: string, role: string, is_by_group: boolean, is_operator: boolean}} Member */

/** @type {Record<string, string>} */
const DOES = {
  viewer: 'reads',
  runner: 'also starts registered actions, cancels and retries',
  editor: 'also runs any definition, and sets up actions, triggers and secrets',
  admin: 'also manages members, and who may use a secret',
}

const pathOf = (/** @type {string} */ name) => `/members/${encodeURIComponent(name)}`

/** @param {unknown} place @param {import('../listed.js').Frame} frame */
export function open(place, frame) {
  const members = listed(frame, '/members')
  const shown = project() ?? 'default'
  /** @param {string} said @param {string} method @param {string} name @param {object} [body] @param {object} [query] */
  const change = async (said, method, name, body, query) => {
    const answer = await members.change(said, method, pathOf(name), body, query)
    if (answer && name === me()?.owner) check()
    return answer
  }

  /** @param {Member} [member] */
  const edit = (member) => ask(member ? inText`Change the role of ${member.name}` : 'Add a member', () => [
    h('label', {}, 'User', h('input', { name: 'user', required: true, value: member?.name, readonly: Boolean(member), spellcheck: 'false', autocapitalize: 'off' })),
    h('fieldset', { class: 'fields' }, h('legend', {}, 'Role'), ROLES.map((role) => h('label', { class: 'check' },
      h('input', { type: 'radio', name: 'role', value: role, checked: role === (member?.role ?? 'viewer') }),
      h('span', {}, role, h('span', { class: 'reason' }, DOES[role]))))),
  ], 'Save', ({ user, role }) => change(inText`${user} is ${role} of ${shown}`, 'PUT', user, { role }))

  /** @param {Member} member */
  const remove = ({ name }) => askToRemove(frame,
    { path: pathOf(name), title: inText`Remove ${name} from ${shown}`, text: 'Their tokens allow nothing in this project any more. Their finished runs stay.', does: 'Remove the member' },
    (query) => change(inText`${name} is removed`, 'DELETE', name, undefined, query))

  /** @param {Member} member */
  const row = (member) => h('tr', { key: member.name },
    h('td', { class: 'name' }, h('bdi', {}, member.name), member.kind === 'service' && h('span', { class: 'reason' }, 'service account')),
    h('td', {}, member.role, h('span', { class: 'reason' }, member.is_operator ? 'an operator, and so an admin of every project' : member.is_by_group && 'by a group of single sign-on')),
    h('td', {}, may('admin') && !member.is_by_group && h('div', { class: 'actions' },
      h('button', { 'aria-label': inText`Change ${member.name}`, on: { click: () => edit(member) } }, 'Change'),
      h('button', { 'aria-label': inText`Remove ${member.name}`, on: { click: () => remove(member) } }, 'Remove'))))

  return {
    title: 'Members',
    close: members.close,
    view() {
      const items = members.items()
      return [
        h('div', { class: 'title' }, h('h1', {}, inParts`Members of ${shown}`), may('admin') && h('button', { class: 'main', on: { click: () => edit() } }, 'Add a member')),
        items && (items.length ? table(['Member', 'Role', ''], items.map(row)) : empty('It has no members yet',
          h('p', {}, 'Operators may do everything in it. Add a ', link(address('users'), 'user'), ' first, and then give them a role here.'))),
        members.more(),
      ]
    },
  }
}
