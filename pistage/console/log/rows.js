// How a line, a part of a long one, or a gap looks.

import { h } from '../dom.js'
import { inText } from '../marks.js'
import { clock, text as wholeTime } from '../time.js'
import { codesIn, cut, parse } from './ansi.js'

const LONG = 4000 // characters from which on a line is drawn in pieces

const BACK = 300 // lines: from so many before, a colour goes on until it is reset

const isSameStream = (one, other) => ['task', 'step', 'attempt', 'stream'].every((name) => one[name] === other[name])

// The codes that hold where a row begins: those of the lines before it, which `get(line)` gives as far as they are loaded.
function codesBefore(row, line, get) {
  const found = []
  for (let at = line - 1; at >= line - BACK && get(at); at -= 1) {
    for (const one of get(at).rows.toReversed()) {
      if (one.gap !== undefined) continue
      const { codes, isReset } = (one.colours ??= codesIn(one.text))
      if ((!codes.length && !isReset) || !isSameStream(one, row)) continue
      found.unshift(...codes)
      if (isReset) return found
    }
  }
  return found
}

// Give the lines of an entry the colours with which those before them ended.
export function colour(entry, get) {
  for (const row of entry.rows) {
    if (row.gap !== undefined) continue
    const codes = codesBefore(row, entry.line, get)
    if (String(codes) === (row.before ?? '')) continue
    Object.assign(row, { before: String(codes), parts: parse(row.text, codes) })
    entry.pieces = null
  }
}

// The rows that an entry takes, with `size` characters in each piece of a long line.
export function piecesOf(entry, size) {
  if (entry.pieces && entry.pieceSize === size) return entry.pieces
  entry.pieceSize = size
  entry.pieces = entry.rows.flatMap((row) => {
    if (row.gap !== undefined) return [{ row }]
    row.parts ??= parse(row.text)
    const length = row.parts.reduce((sum, { text }) => sum + text.length, 0)
    const pieces = length > LONG ? cut(row.parts, size) : [row.parts]
    const found = pieces.map((parts, at) => ({ row, parts, at: at * size, isLong: pieces.length > 1, isFirst: at === 0 }))
    return row.isTooLong ? [...found, { row: { gap: 'line truncated: download the log to see the rest' } }] : found
  })
  return entry.pieces
}

export const plainOf = (row) => (row.parts ??= parse(row.text)).map(({ text }) => text).join('')

// `look` is `{href(line), isMarked(line), hits(text), hasTimes, hasOrigins}`.
export function rowView(line, at, piece, look) {
  const key = `${line}.${at}`
  if (!piece) return h('div', { key, class: 'row is-loading' }, number(line, look))
  const { row, parts, isLong, isFirst } = piece
  if (row.gap !== undefined) return h('div', { key, class: 'row is-gap' }, h('span', { class: 'text' }, row.gap))
  return h('div', {
    key, 'data-line': line, 'data-row': at, 'data-at': piece.at,
    class: ['row', row.stream === 'stderr' && 'is-stderr', look.isMarked(line) && 'is-marked', isLong && 'is-long'],
  },
  isFirst ? number(line, look) : h('span', { class: 'number' }),
  look.hasTimes && h('span', { class: 'at', title: wholeTime(row.at) }, isFirst && clock(row.at, { hasMs: true })),
  look.hasOrigins && h('span', { class: 'from', title: inText`${row.task}, step ${row.step}` }, isFirst && row.task),
  h('span', { class: 'text' }, textView(parts, look)))
}

const number = (line, look) =>
  h('a', { class: 'number', href: look.href(line), tabindex: -1, 'aria-label': `Line ${line + 1}` }, String(line + 1))

export function textView(parts, look) {
  const found = look.hits(parts)
  if (!found.length) return parts.map(({ text, class: name }) => (name ? h('span', { class: name }, text) : text))
  let at = 0
  return parts.flatMap(({ text, class: name }) => {
    const pieces = split(text, at, found)
    at += text.length
    return pieces.map((one) => (one.isHit ? h('mark', {}, one.text) : name ? h('span', { class: name }, one.text) : one.text))
  })
}

// A text that begins at character `from` of its line, cut where hits `[start, end]` begin and end.
function split(text, from, found) {
  const pieces = []
  let at = 0
  for (const [start, end] of found) {
    const [first, last] = [Math.max(at, start - from), Math.min(text.length, end - from)]
    if (last <= first) continue
    if (first > at) pieces.push({ text: text.slice(at, first) })
    pieces.push({ text: text.slice(first, last), isHit: true })
    at = last
  }
  if (at < text.length) pieces.push({ text: text.slice(at) })
  return pieces
}
