// @ts-check
// The login page: username and password, single sign-on, a login link, or the cluster token.

import { get } from '../api.js'
import { h } from '../dom.js'
import { errorView } from '../notices.js'
import { address, base, go } from '../router.js'
import { logIn } from '../session.js'

/**
 * @typedef {{takes_passwords: boolean, takes_cluster_token: boolean, sso: string | null, public_projects?: string[]}} Options The response of `GET /session/options`.
 * @typedef {{message: string, hint?: string, code?: string}} Problem
 */

/** @type {Options} The fallback that every master supports, including an older one behind the same URL. */
const TOKEN_ALONE = { takes_passwords: false, takes_cluster_token: true, sso: null }

/** Parse the URL fragment. `#CODE/where/to` logs in, after a confirmation if it is an invitation; `#/where/to` shows the login form first. */
function readHash() {
  const hash = location.hash.slice(1) // not decoded, because decoding could change the target URL
  const slash = hash.indexOf('/')
  return slash < 0 ? { code: hash, target: '/' } : { code: hash.slice(0, slash), target: hash.slice(slash) }
}

/** @param {unknown} place @param {{draw: () => void}} frame */
export function open(place, frame) {
  const { code, target } = readHash()
  /** @type {Problem | null} */
  let problem = null
  /** @type {Options | null} */
  let options = null
  let isBusy = false
  let isByLink = Boolean(code)
  let wantsToken = false
  let question = ''

  /** @param {Record<string, string | boolean>} credential */
  const enter = async (credential) => {
    isBusy = true
    problem = null
    frame.draw()
    try {
      const made = await logIn(credential)
      go(base + (made.is_invited ? `/password#${target}` : target), { replace: true })
    } catch (error) {
      problem = /** @type {Problem} */ (error)
      // An older leader rejects the field, and cannot tell whose link this is.
      const asked = { conflict: problem.message, invalid: 'this link logs you in' }[problem.code ?? '']
      question = credential.unconfirmed && asked ? asked : ''
      isBusy = isByLink = false
      frame.draw()
    }
  }
  /** @param {SubmitEvent} event */
  const submit = (event) => {
    event.preventDefault()
    const typed = new FormData(/** @type {HTMLFormElement} */ (event.target))
    const text = (/** @type {string} */ name) => String(typed.get(name))
    enter(typed.has('token') ? { token: text('token').trim() } : { user: text('user').trim(), password: text('password') })
  }
  const toggle = () => {
    wantsToken = !wantsToken
    problem = null
    frame.draw()
  }

  if (code) {
    history.replaceState(null, '', `${base}/login#${target}`) // keep the single-use code out of the history
    enter({ code, unconfirmed: true })
  }
  get('/session/options', { project: null }).catch(() => TOKEN_ALONE).then((offered) => {
    options = offered
    frame.draw()
  })

  /** @param {Options} offered */
  const form = ({ takes_passwords: takesPasswords, takes_cluster_token: takesToken, sso, public_projects: openOnes = [] }) => {
    const hasUsers = takesPasswords || sso !== null
    const isByToken = wantsToken || !hasUsers
    const bySso = sso !== null && !isByToken
    return h('form', { key: String(isByToken), class: 'login sheet', on: { submit } },
      h('h1', {}, 'Log in'),
      h('div', { role: 'alert', hidden: !problem }, problem && errorView(problem)),
      bySso && h('a', { class: 'button main', target: '_self', href: `${base}/api/v1/sso/login?${new URLSearchParams({ next: target })}` }, `Log in with ${sso}`),
      (isByToken || takesPasswords) && [
        isByToken ? tokenField() : passwordFields(),
        h('button', { key: 'submit', class: !bySso && 'main', disabled: isBusy }, isBusy ? 'Logging in …' : 'Log in'),
      ],
      isByToken && h('p', { class: 'quiet' }, 'The token is in the token file on each master.'),
      hasUsers && takesToken && h('button', { type: 'button', class: 'plain quiet', on: { click: toggle } },
        isByToken ? 'Log in as a user' : 'Use the cluster token'),
      openOnes.length > 0 && h('p', { class: 'quiet' }, 'Public projects: ', openOnes.map((name, at) =>
        [at > 0 && ', ', h('a', { href: address('runs', { project: name }), target: '_self' }, name)])))
  }
  const invitation = () => h('div', { class: 'login sheet' }, h('h1', {}, 'Accept the invitation'),
    h('p', {}, 'Continue only if it is meant for you: ', h('bdi', {}, question), '.'),
    h('p', { class: 'quiet' }, 'The link works once. Choose your password next, in this browser.'),
    h('button', { class: 'main', disabled: isBusy, on: { click: () => enter({ code }) } }, 'Accept invitation'))
  return {
    title: 'Log in',
    view: () => (question ? invitation() : isByLink || !options ? h('p', { class: 'quiet' }, isByLink ? 'Logging in …' : 'Loading …') : form(options)),
  }
}

/**
 * Focus a field. `autofocus` works only once per document.
 * @param {HTMLElement} field
 */
const mount = (field) => { field.focus() }

const tokenField = () => h('label', {}, 'Cluster token',
  h('input', { name: 'token', type: 'password', required: true, autocomplete: 'current-password', mount }))

const passwordFields = () => [
  h('label', {}, 'Username',
    h('input', { name: 'user', required: true, autocomplete: 'username', autocapitalize: 'off', spellcheck: 'false', mount })),
  h('label', {}, 'Password', h('input', { name: 'password', type: 'password', required: true, autocomplete: 'current-password' })),
]
