// @ts-check
// The button with which an admin takes over a repository or a trigger.

import { send } from './api.js'
import { confirm, dialog } from './dialog.js'
import { h, inParts } from './dom.js'
import { inText } from './marks.js'
import { notices } from './notices.js'
import { askRemoval } from './repositories/removal.js'

/** @param {string} kind @param {string} name */
export function takeoverButton(kind, name) {
  const askFirst = () => confirm(inText`Take over ${name}`,
    'The webhook gets a new secret, because its owner knows the present one. Deliveries fail until the sender has the new secret.',
    'Take over', () => takeOver(kind, name))
  const click = kind === 'webhook' ? askFirst : () => takeOver(kind, name)
  return h('button', { 'aria-label': inText`Take over ${name}`, on: { click } }, 'Take over')
}

/**
 * Render the button for a repository outside the login's organizations, to which its owner may still push after leaving.
 * @param {string} name @param {string} owner
 */
export function outsideTakeoverButton(name, owner) {
  const accept = () => {
    dialog.close()
    takeOver('repository', name)
  }
  const click = () => dialog.open(inText`Take over ${name}`, () => [
    h('p', {}, 'No organization that can log in is known to control this repository. ',
      inParts`Whoever can push to it gets this project’s secrets, and that may include ${owner}.`),
    h('p', {}, inParts`If ${owner} has left and controls the repository, remove it instead.`),
    h('p', { class: 'actions' },
      h('button', { class: 'danger', on: { click: accept } }, 'Take over'),
      h('button', { on: { click: () => askRemoval(name) } }, 'Remove repository'),
      h('button', { autofocus: true, on: { click: dialog.close } }, 'Go back')),
  ])
  return h('button', { 'aria-label': inText`Take over or remove ${name}`, on: { click } }, 'Take over or remove')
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
