// Who or what began a run, in words.

import { apart, inText } from '../marks.js'

const TRIGGERS = { schedule: 'the schedule', webhook: 'the webhook', run: 'the end of' }

// The API does not know people apart: it calls all who have the token "cluster", and "local" where none is needed.
export const personOf = (owner) => (['cluster', 'local'].includes(owner) ? 'a user' : owner)

// Who or what began a run: "ada", "the schedule nightly", "ada, as a retry of #3", "the webhook push, untrusted".
export function startedBy({ started_by: by, owner, retry_of_number: retried, is_untrusted: isUntrusted }) {
  const who = by.name ? inText`${TRIGGERS[by.kind] ?? by.kind} ${by.name}` : apart(personOf(owner))
  return `${who}${retried ? `, as a retry of #${retried}` : ''}${isUntrusted ? ', untrusted' : ''}`
}
