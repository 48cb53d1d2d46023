// @ts-check
// Device login: confirming the code that `pistage login` shows gives that terminal a token for the current user.

import { get, send } from '../api.js'
import { h } from '../dom.js'
import { errorView } from '../notices.js'
import { goWith } from '../router.js'

/**
 * @typedef {{code: string, address: string, is_same_address: boolean, age_s: number, project: string | null}} Waiting
 * @typedef {{message: string, hint?: string, status?: number}} Problem
 * @typedef {{draw: () => void, fail: (error: unknown) => void}} Frame
 */

/** @param {{query: URLSearchParams}} place @param {Frame} frame */
export function open(place, frame) {
  const code = place.query.get('code') ?? ''
  const path = `/device-logins/${encodeURIComponent(code)}`
  /** @type {Waiting | null} */
  let waiting = null
  /** @type {Problem | null} */
  let problem = null
  let user = ''
  let isBusy = false
  let isConfirmed = false

  /** @param {() => Promise<void>} work */
  const attempt = async (work) => {
    isBusy = true
    problem = null
    frame.draw()
    await work().catch((error) => { if (error.status === 401) frame.fail(error); else problem = error })
    isBusy = false
    frame.draw()
  }
  const confirm = () => attempt(async () => {
    await send('POST', `${path}/confirm`, undefined, { project: null })
    isConfirmed = true
  })
  if (code) {
    attempt(async () => {
      user = (await get('/session', { project: null })).owner
      waiting = await get(path, { project: null })
    })
  }

  const content = () => {
    if (isConfirmed) return h('p', { role: 'status' }, 'The command line is logged in as ', h('bdi', {}, user), '. You can close this page.')
    if (waiting) return [question(waiting, user), h('button', { class: 'main', disabled: isBusy, on: { click: confirm } }, 'Confirm')]
    return isBusy ? h('p', { class: 'quiet' }, 'Loading …') : codeForm()
  }
  return {
    title: 'Command-line login',
    view: () => h('div', { class: 'login sheet' },
      h('h1', {}, 'Command-line login'),
      h('div', { role: 'alert', hidden: !problem }, problem && errorView(problem)),
      content()),
  }
}

/** @param {Waiting} waiting @param {string} user */
const question = ({ code, address, is_same_address: isSame, age_s: ageS, project }, user) => [
  h('p', { class: 'device-code' }, code),
  h('p', {}, `This login was requested ${ageS < 60 ? 'a moment' : `${Math.floor(ageS / 60)} min`} ago from `, h('code', {}, address),
    isSame ? ', the address of this browser.' : [', which is ', h('strong', {}, 'not'), ' the address of this browser.']),
  h('p', {}, 'The command line will get a token to act as ', h('bdi', {}, h('strong', {}, user)),
    project === null ? ' in all your projects.' : [' in the project ', h('bdi', {}, project), '.']),
  h('p', {}, 'Confirm only if you ran ', h('code', {}, 'pistage login'), ' yourself and it shows this code. If someone else sent you this link, close the page.'),
]

/** @param {SubmitEvent} event */
function submit(event) {
  event.preventDefault()
  goWith({ code: String(new FormData(/** @type {HTMLFormElement} */ (event.target)).get('code')).trim() })
}

const codeForm = () => h('form', { class: 'fields', on: { submit } },
  h('label', {}, h('span', {}, 'Code shown by ', h('code', {}, 'pistage login')),
    h('input', { name: 'code', required: true, pattern: '[A-Za-z \\-]+', autocomplete: 'off', autocapitalize: 'characters', spellcheck: 'false' })),
  h('button', { class: 'main' }, 'Continue'))
