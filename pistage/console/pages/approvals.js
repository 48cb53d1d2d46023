// @ts-check
// The tasks that are waiting for approval. Those that the current user may approve come first, then the newest.

import { get } from '../api.js'
import { h } from '../dom.js'
import { empty } from '../pieces.js'
import { approvalCard } from '../run/approvals.js'
import { watched } from '../watched.js'

/** @typedef {import('../run/approvals.js').Waiting} Waiting */

const SHOWN_MAX = 200
const WITH_CHANGES_MAX = 10 // further cards show their commits and summaries only in the dialog

/** @param {unknown} place @param {import('../run/approvals.js').Frame} frame */
export function open(place, frame) {
  const page = watched(frame, (/** @type {AbortSignal} */ signal) => get('/approvals', { limit: SHOWN_MAX }, { signal }), ['run'])
  return {
    title: 'Approvals',
    close: page.close,
    view() {
      const known = /** @type {{items: Waiting[], next: string | null} | null} */ (page.value)
      const items = known?.items.toReversed().toSorted((one, other) => Number(other.may_approve) - Number(one.may_approve))
      return [
        h('div', { class: 'title' }, h('h1', {}, 'Approvals')),
        items?.length === 0 && empty('No pending approvals',
          h('p', {}, 'A task with ', h('code', {}, 'approve: true'), ' is listed here until a user approves or rejects it.')),
        h('div', { class: 'cards' }, items?.map((one, at) => approvalCard(one, frame, page.refresh, { hasChanges: at < WITH_CHANGES_MAX }))),
        known?.next && h('p', { class: 'quiet' }, `Showing the ${SHOWN_MAX} oldest requests. Approve or reject them to see more.`),
      ]
    },
  }
}
