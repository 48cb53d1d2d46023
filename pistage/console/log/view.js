// The output of a run, a task or a step, as lines of which only those that are seen exist.

import { lines, pause } from '../api.js'
import { draw, h } from '../dom.js'
import { errorView } from '../notices.js'
import { address, go } from '../router.js'
import { settings } from '../settings.js'
import { hasFailed } from '../states.js'
import { copying } from './copying.js'
import { Folds } from './folds.js'
import { follow, isPassing } from './follow.js'
import { lineList } from './list.js'
import { extended, hashOf } from './range.js'
import { colour, markedOf, piecesOf, rowView, textOf } from './rows.js'
import { lineSource, outputOf } from './source.js'

const RETRY_MS = 1000
const CONTEXT = 3 // rows that are shown above a line that was asked for
const SCREEN = 40 // rows, about
const PIECE_ROWS = 8 // of the screen, in a piece of a long line

// `selection` is what the API calls task, step, attempt and stream; `path` is that of the page, for links to lines.
// `range` is marked and shown; `onChange()` follows each change of `state`; `silence()` may say why there are no lines.
// `soleStep()` is the step if the log has only one. Other logs are not folded, because their steps can interleave.
export function openLog(element, { run, selection, path, frame, range, isEnd, hasOrigins, onChange, silence, soleStep }) {
  const state = { total: null, isLive: true, problem: null, range, seen: { first: 0, last: 0 } }
  let list = null
  let copier = null
  let pieceSize = 1000
  let find = () => []
  let told = null // lines there were when the end was last seen
  let retry = 0
  let failures = 0 // to load what is seen, since it last went well
  let hasGroups = false // until a marker is seen, none are searched for
  let isOutlining = false
  const closed = new AbortController()

  const folds = new Folds((query) => lines(outputOf(run), { ...selection, by: 'line', ...query }, { signal: closed.signal }))
  const entryAt = (line) => source.get(line) ?? folds.outline.entries.get(line)
  const source = lineSource(run, selection, {
    isNeeded: (line) => !folds.isHidden(line) && (!folds.outline.entries.has(line) || Boolean(source.get(line)?.isStale)),
    after: (line) => folds.lineAt(folds.positionOf(line) + 1),
    onChange: () => list?.redraw(),
    onProblem: (error) => {
      if (!isPassing(error)) return fail(error)
      failures += 1
      retry = setTimeout(() => list?.redraw(), RETRY_MS)
      return drawAll()
    },
  })
  const fail = (error) => {
    if (error.status === 401) frame.fail(error)
    state.problem = error
    state.isLive = false
    drawAll()
  }
  const href = (line) => address(path, selection, `L${line + 1}`)
  const look = {
    href,
    isMarked: (line) => state.range !== null && line >= state.range.first && line <= state.range.last,
    hits: (parts) => find(textOf(parts)),
    groupAt: (line) => folds.groupAt(line),
    depthOf: folds.depthOf,
    hasTimes: false,
    get hasOrigins() { return hasOrigins() },
  }

  function mountList(scroller) {
    list = lineList(scroller, {
      count: () => source.total ?? Infinity,
      rows: (line) => {
        const entry = entryAt(line)
        return entry ? piecesOf(entry, pieceSize).length : line < (source.total ?? Infinity) ? 1 : 0
      },
      view: (line, at) => {
        const entry = entryAt(line)
        if (entry) colour(entry, entryAt)
        hasGroups ||= Boolean(entry?.rows.some((row) => markedOf(row)?.markers.some(({ kind }) => kind !== 'problem')))
        return rowView(line, at, entry && piecesOf(entry, pieceSize)[at], look)
      },
      want(first, end) {
        source.want(first, end)
        if (hasGroups && !isOutlining && soleStep() && source.total) loadOutline({ first, end })
      },
      changed,
      folds,
    })
    copier = copying(list.body, {
      get: entryAt, frame, read: (offset, limit) => lines(outputOf(run), { ...selection, by: 'line', offset, limit }),
    })
    return () => { list.close(); copier.close() }
  }

  async function loadOutline(screen) {
    // The last line of each of the two streams may still grow into a marker.
    const growing = state.isLive ? [2, 1].find((back) => back <= source.total && !source.get(source.total - back)?.isFinal) : 0
    const total = source.total - (growing ?? 0)
    const page = folds.nextPage(screen, total)
    if (!page) return
    isOutlining = true
    const isNewOutput = folds.outline.hasEnd && page.first === folds.outline.to
    try {
      await folds.outline.load(page, total)
      // No group folds under the reader.
      if (list.anchor !== null) for (const line of isNewOutput ? [list.anchor, list.seen.last] : [list.anchor]) folds.reveal(line)
      folds.outline.trim(screen)
      folds.update()
    } catch (error) { // the lines stay readable, without further folds
      if (closed.signal.aborted || !isPassing(error)) return
      await pause(RETRY_MS)
    }
    isOutlining = false
    if (!closed.signal.aborted) list.redraw()
  }

  function changed() {
    const { body, seen, isAtEnd } = list
    const text = body.querySelector('.row:not(.is-gap, .is-title) > .text')
    if (text) {
      const columns = Math.floor(text.clientWidth / widthOfZero(body))
      if (columns > 10 && columns * PIECE_ROWS !== pieceSize) {
        pieceSize = columns * PIECE_ROWS
        list.redraw()
      }
    }
    if (!body.querySelector('.is-loading')) failures = 0
    if (isAtEnd || seen.hasEnd || told === null) told = source.total
    const isNews = state.total !== source.total || state.seen.first !== seen.first || state.seen.last !== seen.last
    Object.assign(state, { total: source.total, seen })
    drawAll()
    if (isNews) onChange()
  }

  const lineOf = (target) => Number(target.closest('[data-line]')?.dataset.line)
  const click = (event) => {
    const { target } = event
    if (target.closest('a.number') && event.shiftKey && !event.ctrlKey && !event.metaKey) {
      event.preventDefault()
      go(address(path, selection, hashOf(extended(state.range, lineOf(target)))), { replace: true })
    } else if (target.closest('.fold') || (target.closest('.row:has(.fold)') && !target.closest('a') && getSelection().isCollapsed)) {
      folds.toggle(lineOf(target))
      list.hold()
    }
  }
  // Tab also reaches the rows that are drawn just outside the screen.
  const focusin = ({ target }) => {
    const line = lineOf(target)
    if (target.matches(':focus-visible') && (line <= list.seen.first || line >= list.seen.last)) list.toLine(line, true, CONTEXT)
  }
  const keydown = (event) => {
    const control = event.ctrlKey || event.metaKey ? event.key.toLowerCase() : ''
    if (control === 'a') return markAll(event)
    // Without a selection, the lines that are marked are meant.
    if (control === 'c' && getSelection().isCollapsed && state.range) return copier.copyLines(state.range.first, state.range.last)
    const does = list.KEYS[event.key]
    if (!does || event.shiftKey || event.altKey) return undefined
    event.preventDefault()
    focus() // a focused link or button would be lost with its row
    return does()
  }
  const focus = () => element.querySelector('.lines').focus({ preventScroll: true })
  const markAll = (event) => {
    event.preventDefault()
    if (!source.total) return
    getSelection().removeAllRanges()
    state.range = { first: 0, last: source.total - 1 }
    list.redraw()
    onChange()
  }

  function drawAll() {
    const news = told === null ? 0 : source.total - told
    const isEmpty = source.total === 0 && !source.get(0)
    draw(element, [
      h('div', {
        key: 'lines', class: ['lines', state.problem && 'is-hidden'], tabindex: 0, role: 'region', 'aria-label': labelOf(selection), mount: mountList,
        on: { click, keydown, focusin, mousedown: (event) => { if (event.shiftKey && event.target.closest('a.number')) event.preventDefault() } },
      }),
      state.problem ? h('div', { key: 'note', class: 'note' }, errorView(state.problem))
        : failures > 1 ? h('p', { key: 'note', class: 'note' }, 'Cannot load these lines. Retrying … ',
          'If the log is archived, the archive may be unavailable. See the master’s log for details.')
        : isEmpty && h('p', { key: 'note', class: 'note quiet' }, silence() || (state.isLive ? 'No logs yet.' : 'No logs.')),
      news > 0 && !list?.seen.hasEnd && h('button', { key: 'news', class: 'news', on: { click: () => list.toEnd() } },
        news === 1 ? '1 new line ↓' : `${news} new lines ↓`),
    ])
  }

  const reveal = (lineRange) => { if (lineRange) for (const line of [lineRange.first, lineRange.last]) folds.reveal(line) }
  const redraw = () => {
    folds.setFailed(hasFailed(soleStep()?.state))
    list.redraw()
  }

  const applySettings = () => {
    look.hasTimes = settings.get('log.times') === 'yes'
    list?.redraw()
  }
  const offSettings = settings.onChange(applySettings)
  applySettings()
  drawAll()
  reveal(range)
  redraw()
  const unfollow = follow(run, selection, {
    refresh: async (signal) => {
      await source.refresh(signal)
      state.problem = null
    },
    onState: (isLive) => { state.isLive = isLive; drawAll(); list.redraw(); onChange() },
    onProblem: fail,
  })
  if (isEnd && !range) list.toEnd()
  else {
    const first = Math.max(0, (range?.first ?? 0) - CONTEXT)
    source.want(first, first + SCREEN) // at once, not with the first frame
    list.toLine(range?.first ?? 0, true, range ? CONTEXT : 0)
  }

  return {
    state,
    keys: list.KEYS,
    copyLines: (first, last) => copier.copyLines(first, last),
    // Mark these lines, and go there if they are not seen.
    show(to) {
      state.range = to
      const isAway = to && (to.first < state.seen.first || to.first > state.seen.last || folds.isHidden(to.first))
      reveal(to)
      if (isAway) list.toLine(to.first, true, CONTEXT)
      else list.redraw()
    },
    toLine: (line) => list.toLine(line, true, CONTEXT),
    toEnd: () => list.toEnd(),
    redraw,
    toggleGroups() {
      folds.toggleAll()
      list.hold()
    },
    // `find(text)` tells where hits of a search are in it.
    highlight(finder) {
      find = finder
      list.redraw()
    },
    focus,
    close() {
      clearTimeout(retry)
      closed.abort()
      offSettings()
      unfollow()
      source.close()
      draw(element, [])
    },
  }
}

function labelOf({ task, step, attempt, stream }) {
  const parts = [task && `task ${task}`, step && `step ${step}`, attempt && `attempt ${attempt}`, stream].filter(Boolean)
  return `Logs${parts.length ? ` of ${parts.join(', ')}` : ''}`
}

const widths = new WeakMap()

function widthOfZero(body) {
  if (!widths.has(body)) {
    const context = document.createElement('canvas').getContext('2d')
    context.font = getComputedStyle(body).font
    widths.set(body, context.measureText('0'.repeat(100)).width / 100)
  }
  return widths.get(body)
}
