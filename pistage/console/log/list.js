// Draws the rows around a position in any number of lines, and moves through them. A position is a line, a row of it,
// and pixels of that row; no other row has to exist.

import { draw } from '../dom.js'
import { scaledScroll } from './scroll.js'

const SPARE = 6 // rows above and below what is seen
const UNFOLDED = { positionOf: (line) => line, lineAt: (position) => position }

// `count()` lines, `rows(line)` of each (one that is not known has one), `view(line, at)` of a row; `want(first, end)`
// is told which lines are seen, `changed()` follows each drawing. `folds` maps lines to their positions among those that
// are not hidden, and back.
export function lineList(scroller, { count, rows, view, want, changed, folds = UNFOLDED }) {
  const { positionOf, lineAt } = folds
  const beside = (line, by) => lineAt(positionOf(line) + by)
  const space = scroller.appendChild(Object.assign(document.createElement('div'), { className: 'space' }))
  const frame = space.appendChild(Object.assign(document.createElement('div'), { className: 'window' }))
  const body = frame.appendChild(Object.assign(document.createElement('div'), { className: 'rows' }))
  let top = { line: 0, at: 0, px: 0 }
  let isAtEnd = false
  let held = null // a place that was asked for: neither new lines nor longer ones take it away
  let heights = new Map()
  let isDue = false
  let seen = { first: 0, last: 0 }
  let average = 0 // height of a line
  const rowHeight = Number.parseFloat(getComputedStyle(body).lineHeight) || 20
  const showBar = scaledScroll(scroller, space, { move, jump, rest: () => schedule() })
  const size = new ResizeObserver(() => schedule())
  size.observe(scroller)

  function schedule() {
    if (isDue) return
    isDue = true
    requestAnimationFrame(() => { isDue = false; redraw() })
  }

  const lastRowOf = (line) => ({ line, at: Math.max(0, rows(line) - 1) })
  const before = ({ line, at }) => (at > 0 ? { line, at: at - 1 } : line > 0 ? lastRowOf(beside(line, -1)) : null)
  function back(from, number) {
    let place = from
    for (let left = number; left > 0; left -= 1) {
      const next = before(place)
      if (next === null) break
      place = next
    }
    return place
  }
  // Up to `number` rows from there on.
  function collect({ line, at }, number) {
    const found = []
    for (let here = line; here <= count() && found.length < number; here = beside(here, 1)) {
      const most = here < count() ? Math.max(1, rows(here)) : rows(here) // behind the last line a gap may stand
      for (let row = here === line ? at : 0; row < most && found.length < number; row += 1) found.push({ line: here, at: row })
    }
    return found
  }
  const end = () => ({ line: count(), at: rows(count()) })

  function redraw() {
    const height = scroller.clientHeight
    if (!height || (isAtEnd && count() === Infinity)) return // not seen, or the end is not known yet
    frame.style.height = `${height}px`
    if (held) top = held
    if (!isAtEnd && top.line >= count()) top = { line: 0, at: 0, ...before(end()), px: 0 }
    if (beside(top.line, 0) !== top.line) top = { line: beside(top.line, 0), at: 0, px: 0 } // it was folded away
    const fit = Math.ceil(height / rowHeight) + SPARE
    let found = isAtEnd ? [] : collect(back(top, SPARE), fit + SPARE)
    const hasEnd = found.length < fit + SPARE
    if (hasEnd) {
      const first = back(end(), fit)
      const from = isAtEnd || isBefore(first, back(top, SPARE)) ? first : back(top, SPARE)
      found = collect(from, 3 * fit)
    }
    draw(body, aside(found).map(({ line, at, isAside }) => {
      const row = view(line, at)
      if (isAside) row.props.class = [].concat(row.props.class, 'is-aside')
      return row
    }))
    measure(found, height, hasEnd)
    want(found[0]?.line ?? 0, (found.at(-1)?.line ?? 0) + 1)
    changed()
  }

  // Rows in which a selection begins or ends stay, so that it lives on while lines pass.
  function aside(found) {
    const selection = getSelection()
    if (selection.isCollapsed || !found.length) return found
    const all = [...found]
    for (const node of [selection.anchorNode, selection.focusNode]) {
      const row = body.contains(node) && (node.nodeType === Node.ELEMENT_NODE ? node : node.parentElement).closest('[data-line]')
      if (!row) continue
      const place = { line: Number(row.dataset.line), at: Number(row.dataset.row), isAside: true }
      if (all.some(({ line, at }) => line === place.line && at === place.at)) continue
      if (isBefore(place, found[0])) all.unshift(place)
      else all.push(place)
    }
    return all.sort((one, other) => one.line - other.line || one.at - other.at)
  }

  function measure(found, height, hasEnd) {
    heights = new Map()
    const nodes = [...body.children].filter((node) => !node.classList.contains('is-aside'))
    const most = Math.max(0, body.offsetHeight - height)
    const offsets = nodes.map((node) => node.offsetTop)
    nodes.forEach((node, index) => heights.set(keyOf(found[index]), (offsets[index + 1] ?? body.offsetHeight) - offsets[index]))
    const index = found.findIndex(({ line, at }) => line === top.line && at === top.at)
    let from = isAtEnd ? most : Math.max(0, (offsets[index] ?? 0) + top.px)
    if (hasEnd && from >= most - 1) {
      from = most
      // Lines that are not loaded yet may turn out to be longer.
      isAtEnd = isAtEnd || (!held && !nodes.some((node) => node.classList.contains('is-loading')))
    }
    body.style.transform = `translateY(${-Math.round(from)}px)`
    const first = Math.max(0, offsets.findLastIndex((offset) => offset <= from))
    const last = Math.max(0, offsets.findLastIndex((offset) => offset < from + height))
    if (found[first]) top = { ...found[first], px: from - offsets[first] }
    seen = { first: found[first]?.line ?? 0, last: found[last]?.line ?? 0, hasEnd: hasEnd && from >= most - 1 }
    const drawn = 1 + positionOf(found.at(-1)?.line ?? 0) - positionOf(found[0]?.line ?? 0)
    average = Math.min(8 * rowHeight, Math.max(rowHeight, body.offsetHeight / drawn))
    const isStart = top.line === 0 && top.at === 0 && top.px < 1
    const inLine = (top.at + top.px / (heights.get(keyOf(top)) || rowHeight)) / Math.max(1, rows(top.line))
    const part = (positionOf(top.line) + inLine) / Math.max(1, positionOf(count()) - height / average)
    showBar(seen.hasEnd ? 1 : isStart ? 0 : Math.min(0.999999, Math.max(0.000001, part)), Math.max(height, positionOf(count()) * average))
  }

  function move(pixels) {
    held = null
    if (isAtEnd && pixels > 0) return schedule()
    isAtEnd = false
    const heightOf = (place) => heights.get(keyOf(place)) ?? rowHeight
    let { px, ...place } = top
    px += pixels
    while (px < 0) {
      const next = before(place)
      if (next === null) { px = 0; break }
      place = next
      px += heightOf(place)
    }
    while (px >= heightOf(place) && place.line < count()) {
      px -= heightOf(place)
      place = place.at + 1 < rows(place.line) ? { line: place.line, at: place.at + 1 } : { line: beside(place.line, 1), at: 0 }
    }
    top = { ...place, px }
    return schedule()
  }

  function jump(part) {
    if (part >= 1) return toEnd()
    return toLine(lineAt(Math.round(part * Math.max(0, positionOf(count()) - scroller.clientHeight / rowHeight))), false)
  }
  // With `above` rows before it.
  function toLine(line, holds = true, above = 0) {
    isAtEnd = false
    top = { line: Math.max(0, line), at: 0, px: -above * rowHeight }
    held = holds ? top : null
    schedule()
  }
  // Keep the top line in place while the lines below it change.
  function hold() {
    isAtEnd = false
    held = top
    schedule()
  }
  function toEnd() {
    held = null
    isAtEnd = true
    schedule()
  }

  const KEYS = {
    Home: () => toLine(0, false), End: toEnd, ArrowUp: () => move(-2 * rowHeight), ArrowDown: () => move(2 * rowHeight),
    PageUp: () => move(rowHeight - scroller.clientHeight), PageDown: () => move(scroller.clientHeight - rowHeight),
  }

  return {
    redraw: schedule, toLine, toEnd, hold, KEYS, body,
    get anchor() { return isAtEnd ? null : (held ?? top).line }, // the line that the reader is at
    get seen() { return seen },
    get isAtEnd() { return isAtEnd },
    close: () => size.disconnect(),
  }
}

const keyOf = ({ line, at }) => `${line}.${at}`
const isBefore = (one, other) => one.line < other.line || (one.line === other.line && one.at < other.at)
