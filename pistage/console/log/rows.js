// How a line, a part of a long one, or a gap looks.

import { h } from '../dom.js'
import { inText } from '../marks.js'
import { clock, duration, text as wholeTime } from '../time.js'
import { codesIn, cut, parse } from './ansi.js'
import { linksIn } from './links.js'
import { parseMarkers } from './markers.js'

const LONG = 4000 // characters from which on a line is drawn in pieces

const BACK = 300 // lines: from so many before, a colour goes on until it is reset
const DEPTH_MAX = 4 // groups by which a line is indented
const NUMBER = new Intl.NumberFormat('en')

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
    Object.assign(row, { before: String(codes), parts: partsOf(row, codes) })
    entry.pieces = null
  }
}

// The rows that an entry takes, with `size` characters in each piece of a long line.
export function piecesOf(entry, size) {
  if (entry.pieces && entry.pieceSize === size) return entry.pieces
  entry.pieceSize = size
  entry.pieces = entry.rows.flatMap((row) => {
    if (row.gap !== undefined) return [{ row }]
    row.parts ??= partsOf(row)
    const length = row.parts.reduce((sum, { text }) => sum + text.length, 0)
    const pieces = length > LONG ? cut(row.parts, size) : [row.parts]
    const found = pieces.map((parts, at) => ({ row, parts, at: at * size, isLong: pieces.length > 1, isFirst: at === 0 }))
    return row.isTooLong ? [...found, { row: { gap: 'line truncated: download the log to see the rest' } }] : found
  })
  return entry.pieces
}

export const plainOf = (row) => textOf(row.parts ??= partsOf(row))
export const textOf = (parts) => parts.map(({ text }) => text).join('')

// The markers of a row, or null.
export const markedOf = (row) => (row.marked === undefined ? (row.marked = row.gap === undefined ? parseMarkers(row.text) : null) : row.marked)

// The displayed text of a row: markers are removed, and an annotation starts with its label.
function partsOf(row, codes) {
  const { text, label } = markedOf(row) ?? row
  return [...(label ? [{ text: textOf(parse(label)), class: 'annotation' }] : []), ...parse(text, codes)]
}

// `look` is `{href(line), isMarked(line), hits(parts), groupAt(line), depthOf(line), hasTimes, hasOrigins}`.
export function rowView(line, at, piece, look) {
  const key = `${line}.${at}`
  if (!piece) return h('div', { key, class: 'row is-loading' }, number(line, look))
  const { row, parts, isLong, isFirst } = piece
  if (row.gap !== undefined) return h('div', { key, class: 'row is-gap' }, h('span', { class: 'text' }, row.gap))
  const marked = markedOf(row)
  const isTitle = marked?.markers.some(({ kind }) => kind === 'start')
  const group = isTitle && isFirst && look.groupAt(line)
  return h('div', {
    key, 'data-line': line, 'data-row': at, 'data-at': piece.at,
    class: ['row', row.stream === 'stderr' && 'is-stderr', look.isMarked(line) && 'is-marked', isLong && 'is-long',
      marked?.severity && `is-${marked.severity}`, isTitle && 'is-title', marked && !parts.length && 'is-end'],
    style: { '--depth': Math.min(DEPTH_MAX, look.depthOf(line)) },
  },
  isFirst ? number(line, look) : h('span', { class: 'number' }),
  look.hasTimes && h('span', { class: 'at', title: wholeTime(row.at) }, isFirst && clock(row.at, { hasMs: true })),
  look.hasOrigins && h('span', { class: 'from', title: inText`${row.task}, step ${row.step}` }, isFirst && row.task),
  group && h('button', { class: 'fold', 'aria-expanded': group.isOpen, 'aria-label': textOf(parts) }),
  h('span', { class: 'text' }, isLong ? textView(parts, look) : linkedView(parts, look)),
  group && h('span', { class: 'extent' }, extentOf(group)))
}

function extentOf({ start, last, ms }) {
  return [`${NUMBER.format(last - start)} ${last - start === 1 ? 'line' : 'lines'}`, ms >= 1000 && duration(ms)].filter(Boolean).join(', ')
}

const number = (line, look) =>
  h('a', { class: 'number', href: look.href(line), tabindex: -1, 'aria-label': `Line ${line + 1}` }, String(line + 1))

// A URL is one link, even if its colors change or a search hit covers a part of it.
function linkedView(parts, look) {
  const text = textOf(parts)
  const links = linksIn(text)
  if (!links.length) return textView(parts, look)
  const hits = look.hits(parts)
  let at = 0
  return split(text, 0, links).map(({ text: piece, isHit: isLink }) => {
    const view = markedView(slice(parts, at, at + piece.length), hits, at)
    at += piece.length
    return isLink ? h('a', { href: piece, target: '_blank', rel: 'noopener noreferrer' }, view) : view
  })
}

function slice(parts, start, end) {
  let at = 0
  return parts.map((part) => {
    const text = part.text.slice(Math.max(0, start - at), Math.max(0, end - at))
    at += part.text.length
    return { ...part, text }
  }).filter(({ text }) => text)
}

export const textView = (parts, look) => markedView(parts, look.hits(parts), 0)

// Parts that begin at character `from` of their line, with the hits `found` in that line marked.
function markedView(parts, found, from) {
  if (!found.length) return parts.map(({ text, class: name }) => (name ? h('span', { class: name }, text) : text))
  let at = from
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
