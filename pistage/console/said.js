// @ts-check
// Adapts server messages for the browser. They are written for a terminal, with code in backticks, and many suggest a
// CLI command. This module renders the code as such and drops clauses that refer the reader to the command line.

import { h } from './dom.js'

const CODES_MAX = 20 // per message; a string with more code spans did not come from Pistage
const COMMAND = /`pistage[ `]/
const COMMAND_OR_OPTION = /\bpistage [a-z]|(?:^|[ (])--[a-z]/ // safe for hints only, which contain no user input
const ASIDE = / \(([^()]*)\)/g
const CLAUSE = /([;:.] |, or |^)((?:`[^`]*`|(?![;:.] |, or )[^])*)/g

/**
 * Render an error or a reason as nodes. The first clause is always retained.
 * @param {string} text
 */
export const said = (text) => withCode(without(COMMAND, text, true))

/**
 * Like `said`, but return a string, for tooltips and labels.
 * @param {string} text
 */
export const plain = (text) => partsOf(without(COMMAND, text, true)).join('')

/**
 * Render a hint as nodes, or return null if it suggests only CLI commands.
 * @param {string | null | undefined} hint
 */
export function advice(hint) {
  const left = without(COMMAND_OR_OPTION, hint ?? '', false)
  return left ? withCode(left) : null
}

/**
 * Render backticks as code without dropping any clause. Used for descriptions that users wrote.
 * @param {string} text
 */
export const withCode = (text) => partsOf(text).map((part, at) => (at % 2 ? h('code', {}, part) : part))

/**
 * Split a string at backticks; the odd-numbered parts are code.
 * @param {string} text
 */
function partsOf(text) {
  const parts = String(text).split('`')
  return parts.length % 2 === 0 || parts.length > 2 * CODES_MAX ? [text] : parts
}

/** @param {RegExp} sign @param {string} text @param {boolean} keepsFirst @returns {string} */
function without(sign, text, keepsFirst) {
  if (!sign.test(text)) return text
  const shorter = text.replace(ASIDE, (_, aside) => {
    const left = without(sign, aside, false)
    return left && ` (${left})`
  })
  return [...shorter.matchAll(CLAUSE)]
    .filter(([, , clause], at) => (keepsFirst && at === 0) || !sign.test(clause))
    .map(([whole, , clause], at) => (at ? whole : clause)).join('')
}
