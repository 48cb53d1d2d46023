// @ts-check
// Form fields and warnings of the dialogs that add Git providers and repositories.

import { h } from '../dom.js'
import { said } from '../said.js'

/** Matches each item of a list that is separated by spaces or commas. */
export const WORDS = /[^\s,]+/g

/** @param {string} label @param {string} name @param {object} [props] */
export const field = (label, name, props) => h('label', { key: name }, label, h('input', { name, spellcheck: 'false', autocapitalize: 'off', ...props }))

/** @param {string} text */
export const warning = (text) => h('p', { class: 'is-waiting' }, '! ', h('bdi', {}, said(text)))
