// @ts-check
// The button with which an admin takes over a repository or a trigger.

import { send } from './api.js'
import { confirm, dialog } from './dialog.js'
import { h } from './dom.js'
import { inText } from './marks.js'
import { notices } from './notices.js'

/** @param {string} kind @param {string} name */
export function takeoverButton(kind, name) {
  const askFirst = () => confirm(inText`Take over ${name}`,
    'The webhook gets a new secret, because its owner knows the present one. Deliveries fail until the sender has the new secret.',
    'Take over', () => takeOver(kind, name))
  const click = kind === 'webhook' ? askFirst : () => takeOver(kind, name)
  return h('button', { 'aria-label': inText`Take over ${name}`, on: { click } }, 'Take over')
}

/** @param {string} kind @param {string} name */
async function takeOver(kind, name) {
  notices.forget()
  let taken
  try {
    taken = await send('POST', `/takeovers/${encodeURIComponent(name)}`, { kind })
  } catch (error) {
    notices.fail(error)
    return
  }
  notices.say(inText`You own ${name}` + (taken.stop ? ', but your role lapses too' : ''))
  if (taken.secret) showSecret(name, taken.secret)
}

/** @param {string} name @param {string} secret */
function showSecret(name, secret) {
  dialog.open(inText`New secret for ${name}`, () => [
    h('p', {}, 'Give this secret to the sender. It is shown only once.'),
    h('code', { class: 'once', tabindex: 0 }, secret),
  ])
}
