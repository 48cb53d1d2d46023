// @ts-check
// What a remote run has skipped, because it needs something that an untrusted run does not get.

import { h, inParts } from '../dom.js'
import { address, link } from '../router.js'

/**
 * @typedef {{task: string, need: string, name: string, is_whole: boolean}} Withheld As in the API.
 * @typedef {{code?: string, hint?: string?}} Warning
 */

/** @type {Record<string, (name: string) => unknown>} */
const NEEDS = {
  secret: (name) => inParts`needs the secret ${name}`,
  id_token: () => 'needs an identity token',
  provider_token: () => 'needs a provider token',
  publish: () => 'publishes an image',
  deployment: (name) => inParts`deploys to ${name}`,
  wait: () => 'waits for other runs',
  agent: () => 'needs an agent that accepts it in an untrusted run',
  approval: () => 'needs an approval',
  action: (name) => inParts`uses the action ${name}`,
  call: (name) => inParts`calls ${name}, which is not public`,
  task: (name) => inParts`depends on ${name}`,
}

/** Return whether a warning only repeats what `withheldOf` shows. @param {Warning} warning */
export const isWithheld = ({ code }) => code === 'withheld'

/** List the skipped tasks, each with a link and the cause. @param {{id: string, withheld?: Withheld[]}} run */
export function withheldOf({ id, withheld = [] }) {
  const lines = withheld.map(({ task, need, name, is_whole: isWhole }) => h('p', {},
    isWhole ? 'Skipped: ' : 'Skipped in part: ',
    link(address(['runs', id], { task }), h('bdi', {}, task)),
    ' ', NEEDS[need]?.(name) ?? 'needs a trusted run', '.'))
  return lines.length > 0 && h('section', { class: 'callout is-hold', tabindex: 0, 'aria-label': 'Skipped in a remote run' }, lines)
}
