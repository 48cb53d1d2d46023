// @ts-check
// Loads the group markers around the visible lines of a log, without the lines between them.
//
// Each request searches a bounded range of lines, so the cost depends on the screen and not on the size of the log.

import { entriesOf } from './entries.js'
import { isBlank, MARKER_PATTERN, parseMarkers } from './markers.js'

const MARGIN = 100 // lines around the screen whose markers are loaded ahead
const REACH = 20_000 // lines that are searched for the other end of a visible group
const FIRST_PAGE = 512 // lines
const PAGE_MAX = 32_768
const MATCHES_MAX = 400 // per request; pages are sized for half as many
const MARKERS_MAX = 20_000 // kept in memory
const ENTRY_SIZE_MAX = 1000 // characters of a line that is kept for display

/**
 * @typedef {import('./groups.js').LineMarker} LineMarker
 * @typedef {{line: number, size: number, isFinal: boolean, rows: {gap?: string, text: string, at: string, isTooLong?: boolean}[]}} Entry
 * @typedef {(query: {offset: number, before: number, limit: number, grep: string, regex: boolean, ignore_case: boolean}) => AsyncIterable<unknown>} Search
 * @typedef {{first: number, end: number}} Lines The end is exclusive.
 */

/** The markers of the lines from `from` up to, but excluding, `to`. */
export class Outline {
  from = 0
  to = 0
  hasEnd = false // the range reached the end of the log when it was last extended
  /** @type {LineMarker[]} */
  markers = []
  /** @type {Map<number, Entry>} The lines with markers, which need no second request. */
  entries = new Map()
  #pageSize = FIRST_PAGE
  #growth = Infinity // of the page size; limited once a page was too large, because the next ones may be too
  #search

  /** @param {Search} search */
  constructor(search) {
    this.#search = search
  }

  /**
   * Return the range to load next, or null if the screen has all that it needs.
   * @param {Lines} screen @param {number} total
   * @param {number[]} undecided Titles of groups that need later lines. @param {number[]} unmatched Ends that need earlier lines.
   * @returns {Lines?}
   */
  nextPage({ first, end }, total, undecided, unmatched) {
    const { from, to } = this
    if (from === to || end + FIRST_PAGE < from || first - FIRST_PAGE > to) {
      const start = Math.max(0, Math.min(first - MARGIN, total - FIRST_PAGE))
      return total > 0 ? { first: start, end: Math.min(total, start + FIRST_PAGE) } : null
    }
    const isSeen = (/** @type {number} */ line) => line >= first && line < end
    if (to < total && (end + MARGIN > to || undecided.some((line) => isSeen(line) && to - line < REACH))) {
      return { first: to, end: Math.min(total, to + this.#pageSize) }
    }
    if (from > 0 && (first - MARGIN < from || unmatched.some((line) => isSeen(line) && line - from < REACH))) {
      return { first: Math.max(0, from - this.#pageSize), end: from }
    }
    return null
  }

  /** Load a range that `nextPage` returned. A distant range replaces the outline. @param {Lines} page @param {number} total */
  async load({ first, end }, total) {
    const { entries, reached } = await this.#fetch(first, end)
    const isBackward = end === this.from
    const fitting = Math.ceil(((reached - first) * MATCHES_MAX) / 2 / entries.length)
    this.#pageSize = Math.min(PAGE_MAX, this.#growth * this.#pageSize, fitting)
    if (isBackward && reached < end) { // a partial page would leave a hole, so a smaller one is requested
      this.#pageSize = Math.min(this.#pageSize, Math.ceil((end - first) / 2))
      this.#growth = 2
      return
    }
    if (!isBackward && first !== this.to) this.#keep(first, first)
    const markers = entries.flatMap(markersOf)
    if (isBackward) Object.assign(this, { from: first, markers: [...markers, ...this.markers] })
    else Object.assign(this, { to: reached, hasEnd: reached >= total, markers: [...this.markers, ...markers] })
    entries.forEach((entry, index) => {
      const mayFollowGap = [entry, entries[index - 1]].some((one) => one?.rows.some(({ gap }) => gap !== undefined))
      if (entry.isFinal && entry.size < ENTRY_SIZE_MAX && !mayFollowGap) this.entries.set(entry.line, entry)
    })
  }

  /** Forget the markers that are far from the screen, if there are too many. @param {Lines} screen */
  trim({ first, end }) {
    if (this.markers.length <= MARKERS_MAX) return
    const above = this.markers.filter(({ line }) => line < first - MARGIN).at(-MARKERS_MAX / 4)
    const below = this.markers.filter(({ line }) => line >= end + MARGIN).at(MARKERS_MAX / 4)
    this.#keep(above?.line ?? this.from, below?.line ?? this.to)
  }

  /** @param {number} from @param {number} to */
  #keep(from, to) {
    const isKept = (/** @type {{line: number}} */ { line }) => line >= from && line < to
    Object.assign(this, { from, to, hasEnd: this.hasEnd && to === this.to, markers: this.markers.filter(isKept) })
    for (const entry of this.entries.values()) if (!isKept(entry)) this.entries.delete(entry.line)
  }

  /** Return the matching lines and gaps, and the line at which the search stopped. @param {number} first @param {number} end */
  async #fetch(first, end) {
    /** @type {Entry[]} */
    const entries = []
    const items = this.#search({ grep: MARKER_PATTERN, regex: true, ignore_case: true, offset: first, before: end, limit: MATCHES_MAX })
    for await (const entry of entriesOf(items, first)) entries.push(entry)
    const lines = entries.flatMap(({ rows }) => rows).filter(({ gap }) => gap === undefined)
    const isPartial = lines.length >= MATCHES_MAX || lines.at(-1)?.isTooLong
    const reached = isPartial ? Math.min(end, entries[entries.length - 1].line + 1) : end
    // A master of an earlier release ignores `before`. A gap has no line number, and is placed after the previous match.
    return { entries: entries.filter(({ line, rows }) => line < end || rows[0].gap !== undefined), reached }
  }
}

/** A gap counts as a problem, because it may have swallowed markers. @param {Entry} entry @returns {LineMarker[]} */
function markersOf({ line, rows }) {
  return rows.flatMap(({ gap, text, at }) => {
    if (gap !== undefined) return [{ kind: 'problem', name: '', ms: 0, line, isAlone: true }]
    const marked = parseMarkers(text)
    return marked?.markers.map((marker) => ({ ms: Date.parse(at), ...marker, line, isAlone: isBlank(marked.text) })) ?? []
  })
}
