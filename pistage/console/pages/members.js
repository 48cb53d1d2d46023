// @ts-check
// The project's members and their roles. Project admins can add, edit and remove members.

import { ROLES, may, me } from '../access.js'
import { askToRemove } from '../departure.js'
import { createIf } from '../create.js'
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
  viewer: 'read-only access',
  runner: 'can also start registered actions, and cancel and retry runs',
  editor: 'can also run any pipeline, and manage actions, triggers and secrets',
  admin: 'can also manage members and secret restrictions',
}

const pathOf = (/** @type {string} */ name) => `/members/${encodeURIComponent(name)}`

/** @param {unknown} place @param {import('../listed.js').Frame} frame */
export function open(place, frame) {
  const members = listed(frame, '/members')
  const shown = project() ?? 'default'
  /** @param {string} said @param {string} method @param {string} name @param {object} [body] @param {object} [query] @param {object} [options] */
  const change = async (said, method, name, body, query, options) => {
    const answer = await members.change(said, method, pathOf(name), body, query, options)
    if (answer && name === me()?.owner) check()
    return answer
  }

  /** @param {Member} [member] */
  const edit = (member) => ask(member ? inText`Change the role of ${member.name}` : 'Add a member', () => [
    h('label', {}, 'User', h('input', { name: 'user', required: true, value: member?.name, readonly: Boolean(member), spellcheck: 'false', autocapitalize: 'off' })),
    h('fieldset', { class: 'fields' }, h('legend', {}, 'Role'), ROLES.map((role) => h('label', { class: 'check' },
      h('input', { type: 'radio', name: 'role', value: role, checked: role === (member?.role ?? 'viewer') }),
      h('span', {}, role, h('span', { class: 'reason' }, DOES[role]))))),
  ], 'Save', ({ user, role }) => change(inText`${user} has the ${role} role in ${shown}`, 'PUT', user, { role }, {}, createIf(!member)))

  /** @param {Member} member */
  const remove = ({ name }) => askToRemove(frame,
    { path: pathOf(name), title: inText`Remove ${name} from ${shown}`, text: 'The member’s tokens lose access to this project. Finished runs are kept.', does: 'Remove member' },
    (query) => change(inText`Removed ${name}`, 'DELETE', name, undefined, query))

  /** @param {Member} member */
  const row = (member) => h('tr', { key: member.name },
    h('td', { class: 'name' }, h('bdi', {}, member.name), member.kind === 'service' && h('span', { class: 'reason' }, 'service account')),
    h('td', {}, member.role, h('span', { class: 'reason' }, member.is_operator ? 'cluster administrator (admin of every project)' : member.is_by_group && 'from an SSO group')),
    h('td', {}, may('admin') && !member.is_by_group && h('div', { class: 'actions' },
      h('button', { 'aria-label': inText`Edit ${member.name}`, on: { click: () => edit(member) } }, 'Edit'),
      h('button', { 'aria-label': inText`Remove ${member.name}`, on: { click: () => remove(member) } }, 'Remove'))))

  return {
    title: 'Members',
    close: members.close,
    view() {
      const items = members.items()
      return [
        h('div', { class: 'title' }, h('h1', {}, inParts`Members of ${shown}`), may('admin') && h('button', { class: 'main', on: { click: () => edit() } }, 'Add a member')),
        items && (items.length ? table(['Member', 'Role', ''], items.map(row)) : empty('No members yet',
          h('p', {}, 'Cluster administrators have full access to every project. Add a ', link(address('users'), 'user'), ' first, then assign a role here.'))),
        members.more(),
      ]
    },
  }
}
