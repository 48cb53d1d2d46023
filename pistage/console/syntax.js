// @ts-check
// Syntax highlighting for pipeline files in YAML or JSON. It is a line-by-line heuristic; the master does the
// validation.

/** @typedef {{text: string, kind: '' | 'key' | 'string' | 'literal' | 'comment' | 'template'}} Token */

const LINE_CHARS_MAX = 1000 // longer lines are not highlighted, which bounds the matching time
const HEAD = /^( *(?:- +)*)(?:("[^"]*"|'[^']*'|[^\s'"#{[][^#]*?)(?=:(?:\s|$))(:\s*))?/
const LITERAL = /^(?:-?\d[\d.]*(?:ms|[smhd])?|true|false|null),?\s*$/
const BLOCK = /^[|>][-+\d]{0,2}\s*$/
const COMMENT = /((?<=^|\s)#.*)/s
const TEMPLATE = /(\{\{.*?\}\})/
const FLOW = /(\{\{.*?\}\}|"(?:[^"\\]|\\.)*"|'[^']*'|(?<=\s)#.*|[^\s,:[\]{}]+)/s

/**
 * Split each line into tokens that concatenate to that line.
 * @param {string[]} lines @returns {Token[][]}
 */
export function tokensOf(lines) {
  let outside = Infinity // lines indented further than this belong to a block scalar
  return lines.map((line) => {
    if (line.length > LINE_CHARS_MAX) return [{ text: line, kind: '' }]
    const indent = line.search(/[^ ]/)
    if (indent < 0 || indent > outside) return withTemplates(line, '')
    const [head, before, key = '', colon = ''] = HEAD.exec(line) ?? ['', '']
    const rest = line.slice(head.length)
    const [value, comment = ''] = rest.split(COMMENT)
    outside = !BLOCK.test(value) ? Infinity : key ? before.length : indent
    /** @type {Token[]} */
    const after = /^(?:["'[]|\{(?!\{))/.test(rest) ? inFlow(rest) : [...withTemplates(value, LITERAL.test(value) ? 'literal' : ''), { text: comment, kind: 'comment' }]
    return [{ text: before, kind: '' }, { text: key, kind: 'key' }, { text: colon, kind: '' }, ...after]
  })
}

/** @param {string} whole @param {Token['kind']} kind @returns {Token[]} */
const withTemplates = (whole, kind) => whole.split(TEMPLATE).map((text, at) => ({ text, kind: at % 2 ? 'template' : kind }))

/**
 * Tokenize a quoted string or a flow collection.
 * @param {string} rest @returns {Token[]}
 */
const inFlow = (rest) => rest.split(FLOW).flatMap((text, at, all) => {
  if (at % 2 === 0) return [{ text, kind: '' }]
  if (text.startsWith('#')) return [{ text, kind: 'comment' }]
  const isQuoted = /^["']/.test(text)
  if ((isQuoted ? /^:/ : /^:\s/).test(all[at + 1])) return [{ text, kind: 'key' }]
  return withTemplates(text, isQuoted ? 'string' : LITERAL.test(text) ? 'literal' : '')
})
