// @ts-check
// Form fields and warnings of the dialogs that add Git providers and repositories.

import { h } from '../dom.js'
import { remedyView } from '../remedies.js'
import { said } from '../said.js'

/** Matches each item of a list that is separated by spaces or commas. */
export const WORDS = /[^\s,]+/g

/** @param {string} label @param {string} name @param {object} [props] */
export const field = (label, name, props) => h('label', { key: name }, label, h('input', { name, spellcheck: 'false', autocapitalize: 'off', ...props }))

/** @param {string} label @param {string} name @param {boolean} [checked] */
export const checkbox = (label, name, checked = false) => h('label', { key: name, class: 'check' }, h('input', { type: 'checkbox', name, checked }), label)

/** @typedef {{message: string, hint?: string, remedy?: import('../remedies.js').Remedy}} Problem */

/**
 * Render a problem of a Git provider or a webhook, and what to do about it.
 * @param {Problem} problem @param {unknown} [action]
 */
export const problemView = ({ message, hint, remedy }, action = remedyView(remedy, hint)) => h('p', { key: message },
  h('span', { class: 'is-waiting' }, '! ', h('bdi', {}, said(message[0].toUpperCase() + message.slice(1))), '.'), ' ', action)

/** @param {string} text */
export const warning = (text) => h('p', { class: 'is-waiting' }, '! ', h('bdi', {}, said(text)))
