// @ts-check
// The dialog for removing a user or a member. It lists what will stop working and offers to transfer its ownership.

import { get } from './api.js'
import { dialog } from './dialog.js'
import { h } from './dom.js'
import { ask } from './listed.js'
import { inText } from './marks.js'

/**
 * @typedef {object} Dependent
 * @property {string} kind @property {string} project @property {string} name @property {boolean} is_transferable
 * @property {string} [url] @property {string} [secret] @property {string} [problem]
 */

/** @param {Dependent} one */
const named = ({ kind, name, project, url }) => inText`${kind.replace('_', ' ')} ${name}` + (project && inText` in ${project}`) + (url ? inText` (${url})` : '')

/**
 * @param {import('./listed.js').Frame & {fail?: (error: unknown) => void}} frame
 * @param {{path: string, title: string, text: string, does: string}} about `path` is the API path of the user or member.
 * @param {(query: object) => Promise<{items?: Dependent[]} | null>} remove Sends DELETE with this query.
 */
export async function askToRemove(frame, { path, title, text, does }, remove) {
  /** @type {Dependent[]} */
  let items
  try {
    items = (await get(`${path}/dependents`)).items
  } catch (error) {
    frame.fail?.(error)
    return
  }
  ask(title, () => [
    h('p', {}, text, items.length > 0 && ' The following will stop working:'),
    items.length > 0 && h('ul', {}, items.map((one) => h('li', {}, named(one), !one.is_transferable && ' (cannot be transferred)'))),
    items.some((one) => one.is_transferable) && h('label', {}, 'Transfer ownership to (optional)', h('input', { name: 'heir', spellcheck: 'false', autocapitalize: 'off' })),
  ], does, async ({ heir }) => {
    const answer = await remove({ transfer_to: heir })
    const renewed = answer?.items?.filter((one) => one.secret || one.problem) ?? []
    if (renewed.length) dialog.open('New secrets', () => [h('p', {}, 'Update each secret in the program that uses it. These values are shown only once.'), renewed.map(secretOf)])
  })
}

/** @param {Dependent} one */
const secretOf = (one) => [h('p', {}, named(one)), one.secret ? h('code', { class: 'once', tabindex: 0 }, one.secret) : h('p', { class: 'is-failed' }, `Must be set up again: ${one.problem}`)]
