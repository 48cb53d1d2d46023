// @ts-check
// Renders the server's messages, which have code in backticks.

import { h } from './dom.js'

const CODES_MAX = 20 // per message; a string with more code spans did not come from Pistage

/**
 * Render a message, a hint or a description as nodes.
 * @param {string} text
 */
export const said = (text) => partsOf(text).map((part, at) => (at % 2 ? h('code', {}, part) : part))

/**
 * Like `said`, but return a string, for tooltips and labels.
 * @param {string} text
 */
export const plain = (text) => partsOf(text).join('')

/**
 * Split a string at backticks; the odd-numbered parts are code.
 * @param {string} text
 */
function partsOf(text) {
  const parts = String(text).split('`')
  return parts.length % 2 === 0 || parts.length > 2 * CODES_MAX ? [text] : parts
}
