// @ts-check
// Small parts that look the same on every page.

import { h } from './dom.js'
import { plain, said } from './said.js'

/** @typedef {'succeeded' | 'failed' | 'running' | 'waiting'} Tone The colours of `states.js`. */

/** A word that marks a thing. @param {unknown} text @param {Tone?} [tone] @param {string} [title] */
export const badge = (text, tone, title) => h('span', { class: ['badge', tone && `is-${tone}`], title }, text)

/** @param {{is_untrusted?: boolean}} run */
export const untrusted = (run) => run.is_untrusted && badge('untrusted', 'waiting', 'This run gets only secrets that allow untrusted runs')

/** In place of a list that has nothing: what to do first. Below a heading it needs no title. @param {unknown} title @param {unknown[]} content */
export const empty = (title, ...content) => h('div', { class: 'empty' }, title && h('h2', {}, title), content)

/** A sentence of the server, cut to one line. Who points at it sees all. @param {string} text */
export const line = (text) => h('span', { class: 'reason cut', title: plain(text) }, said(text))
