// @ts-check
// Sentences of the server on a page. They are written for a terminal: backticks stand around code, and many name the
// command that helps. Here code is shown as code, and a clause that sends the reader to the command line is left out.

import { h } from './dom.js'

const CODES_MAX = 20 // in one text: with more of them, it is no sentence of ours
const COMMAND = /`pistage[ `]/
const COMMAND_OR_OPTION = /\bpistage [a-z]|(?:^|[ (])--[a-z]/ // a hint has no text of users, in which these could be anything
const ASIDE = / \(([^()]*)\)/g
const CLAUSE = /([;:.] |, or |^)((?:`[^`]*`|(?![;:.] |, or )[^])*)/g

/** What happened or why, as nodes. Its first clause always stays. @param {string} text */
export const said = (text) => withCode(without(COMMAND, text, true))

/** The same as a string, for titles and labels. @param {string} text */
export const plain = (text) => partsOf(without(COMMAND, text, true)).join('')

/** What to do about it, as nodes; null if only a terminal helps. @param {string | null | undefined} hint */
export function advice(hint) {
  const left = without(COMMAND_OR_OPTION, hint ?? '', false)
  return left ? withCode(left) : null
}

/** For what people wrote about their own things, of which nothing is left out. @param {string} text */
export const withCode = (text) => partsOf(text).map((part, at) => (at % 2 ? h('code', {}, part) : part))

/** Every second one is code. @param {string} text */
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
