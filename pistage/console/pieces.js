// @ts-check
// Small UI components that all pages share.

import { h } from './dom.js'
import { plain, said } from './said.js'

/** @typedef {'succeeded' | 'failed' | 'running' | 'waiting'} Tone The colors defined in `states.js`. */

/**
 * Render a short colored label.
 * @param {unknown} text @param {Tone?} [tone] @param {string} [title]
 */
export const badge = (text, tone, title) => h('span', { class: ['badge', tone && `is-${tone}`], title }, text)

/** @param {{is_untrusted?: boolean, git?: {remote?: unknown}?}} run */
export const untrusted = (run) => run.is_untrusted && badge(run.git?.remote ? 'remote' : 'untrusted', 'waiting', 'This run gets only secrets that allow untrusted runs')

/**
 * Render the empty state of a list, with a suggested first step. Omit the title if a heading precedes it.
 * @param {unknown} title @param {unknown[]} content
 */
export const empty = (title, ...content) => h('div', { class: 'empty' }, title && h('h2', {}, title), content)

/**
 * Render a server message truncated to one line, with the full message as a tooltip.
 * @param {string} text
 */
export const line = (text) => h('span', { class: 'reason cut', title: plain(text) }, said(text))
