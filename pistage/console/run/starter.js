// Who or what began a run, in words.

import { apart, inText } from '../marks.js'

const TRIGGERS = { api: 'a backfill of', schedule: 'schedule', webhook: 'webhook', run: 'upstream run', repository: 'repository' }
const IDENTITIES = { cluster: 'a user with the cluster token', local: 'a local user' } // as in cli/screen/holds.py
const EVENTS = { push: 'a push', tag: 'a tag', pull_request: 'a pull request', pull_request_closed: 'a closed pull request' }

// The API calls all who have the cluster's token "cluster", and "local" where none is needed. They have no name.
const isNamed = (owner) => Boolean(owner) && !['cluster', 'local'].includes(owner)
export const personOf = (owner) => (isNamed(owner) ? owner : IDENTITIES[owner] ?? 'a user')

// Who or what began a run: "ada", "the schedule nightly, for ada", "ada, as a retry of #3".
export function startedBy({ started_by: by, owner, retry_of_number: retried, git }) {
  const event = by.kind === 'repository' && EVENTS[git?.event]
  const who = event ? event + (git.sender && inText` from ${git.sender}`) : by.name ? inText`${TRIGGERS[by.kind] ?? by.kind} ${by.name}` + (isNamed(owner) ? inText`, as ${owner}` : '') : apart(personOf(owner))
  return `${who}${retried ? ` (retry of #${retried})` : ''}`
}
