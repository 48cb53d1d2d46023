// @ts-check
// The page for setting a password after an invitation, or changing it. The fragment `#/where/to` names the next page.

import { get, send } from '../api.js'
import { h } from '../dom.js'
import { errorView } from '../notices.js'
import { address, base, go } from '../router.js'

/**
 * @typedef {{owner: string, kind: string | null, is_invited?: boolean}} Me The response of `GET /session`.
 * @typedef {{message: string, hint?: string}} Problem
 * @typedef {{draw: () => void, say: (text: string) => void, miss: (error: unknown) => void}} Frame
 */

const CHARS_MIN = 12

/** @param {unknown} place @param {Frame} frame */
export function open(place, frame) {
  /** @type {Me | null} */
  let me = null
  /** @type {Problem | null} */
  let problem = null
  let isBusy = false
  get('/session', { project: null }).then((known) => { me = known }, frame.miss).then(frame.draw)

  /** @param {FormData} typed */
  const save = async (typed) => {
    if (typed.get('password') !== typed.get('again')) throw new Error('The new passwords do not match')
    await send('PUT', '/session/password', { password: typed.get('password'), current: typed.get('current') }, { project: null })
    frame.say('Password saved')
    go(location.hash.startsWith('#/') && location.hash !== '#/' ? base + location.hash.slice(1) : address(''), { replace: true })
  }
  /** @param {SubmitEvent} event */
  const submit = async (event) => {
    event.preventDefault()
    isBusy = true
    problem = null
    frame.draw()
    await save(new FormData(/** @type {HTMLFormElement} */ (event.target))).catch((error) => { problem = error })
    isBusy = false
    frame.draw()
  }

  /** @param {Me} known */
  const form = ({ owner, is_invited: isInvited }) => h('form', { class: 'login sheet', on: { submit } },
    h('h1', {}, isInvited ? 'Choose your password' : 'Change your password'),
    h('div', { role: 'alert', hidden: !problem }, problem && errorView(problem)),
    h('label', {}, 'Username', h('input', { name: 'user', value: owner, readonly: true, autocomplete: 'username' })),
    !isInvited && field('Current password', 'current', 'current-password'),
    field('New password', 'password', 'new-password'),
    field('Confirm new password', 'again', 'new-password'),
    h('p', { class: 'quiet' }, `At least ${CHARS_MIN} characters. Saving logs out your other browser sessions. Your tokens stay valid.`),
    h('button', { class: 'main', disabled: isBusy }, isBusy ? 'Saving …' : 'Save password'))
  return {
    title: 'Password',
    view: () => (me === null ? h('p', { class: 'quiet' }, 'Loading …') : me.kind === 'local' ? form(me) : none(me)),
  }
}

/** @param {string} label @param {string} name @param {string} autocomplete */
const field = (label, name, autocomplete) =>
  h('label', { key: name }, label, h('input', { name, type: 'password', required: true, autocomplete }))

/** @param {Me} me */
const none = ({ kind }) => h('div', { class: 'login sheet' }, h('h1', {}, 'No password to change'),
  h('p', {}, kind === 'sso' ? 'You log in with single sign-on (SSO).' : 'Only user accounts have passwords, and you are not logged in as a user.'))
