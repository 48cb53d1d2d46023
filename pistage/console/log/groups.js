// @ts-check
// Pairs the markers in a range of log lines into groups, and computes which lines the folded groups hide.
//
// A group's extent depends only on the lines from its title onward. A range that starts inside a group therefore finds
// the same extents as the whole log, and leaves the lines of the enclosing group visible.

import { firstAbove } from './search.js'

// The last lines of a failed step are never folded. Its error is not always in the last group: a cleanup group can
// follow, and standard error can overtake the markers on standard output.
const FAILURE_LINES = 20

/**
 * @typedef {import('./markers.js').Marker & {line: number, isAlone: boolean}} LineMarker `isAlone`: its line has no text.
 * @typedef {object} Group
 * @property {number} start The line with the title.
 * @property {number} last The last line that folding hides. It equals `start` while the end is unknown.
 * @property {boolean} isOpen Whether the group is open by default.
 * @property {boolean} isDecided False if later lines can change `last` or `isOpen`.
 * @property {number?} ms The duration.
 */

/**
 * Return the groups in the order of their titles, and the lines of end markers that have no start in the range.
 * @param {LineMarker[]} markers All markers in a range of lines that ends before the line `to`.
 * @param {{to: number, hasEnd: boolean, isFailed: boolean}} range `hasEnd`: the range includes the end of the log.
 */
export function groupsOf(markers, { to, hasEnd, isFailed }) {
  /** @type {Group[]} */
  const groups = []
  /** @type {number[]} */
  const unmatched = []
  /** @type {Map<string, {group: Group, marker: LineMarker, problemsBefore: number}>} */
  const unclosed = new Map()
  const lastStart = markers.findLastIndex(({ kind }) => kind === 'start')
  let problems = 0
  markers.forEach((marker, index) => {
    const { kind, name, line } = marker
    const started = unclosed.get(name)
    if (kind === 'problem') problems += 1
    else if (kind === 'start') {
      // GitHub's groups do not nest. A group that the next one cuts short stays open, since its end is only a guess.
      if (started) Object.assign(started.group, { last: line - 1, isDecided: true })
      const group = { start: line, last: line, isOpen: true, isDecided: false, ms: null }
      groups.push(group)
      unclosed.set(name, { group, marker, problemsBefore: problems })
    } else if (started) {
      const isEndOfFailure = isFailed && (index > lastStart || line >= to - FAILURE_LINES)
      Object.assign(started.group, {
        last: marker.isAlone ? line : line - 1,
        isOpen: !started.marker.isCollapsed || problems > started.problemsBefore || isEndOfFailure,
        isDecided: hasEnd || !isEndOfFailure,
        ms: Number(marker.ms) - Number(started.marker.ms),
      })
      unclosed.delete(name)
    } else unmatched.push(line)
  })
  if (hasEnd) for (const { group } of unclosed.values()) Object.assign(group, { last: to - 1, isDecided: true })
  return { groups: groups.filter(({ start }, index) => start !== groups[index - 1]?.start), unmatched }
}

/**
 * Return the mapping between line numbers and positions among the visible lines. A hidden line has its title's position.
 * @param {Group[]} folded In the order of their titles.
 */
export function foldingOf(folded) {
  /** @type {{start: number, last: number, position: number}[]} */
  const folds = [{ start: -1, last: -1, position: -1 }]
  for (const { start, last } of folded) {
    const previous = folds[folds.length - 1]
    // Skip a group whose title is hidden: if it outlasts its parent, nothing on the screen could open it.
    if (start > previous.last && last > start) folds.push({ start, last, position: previous.position + start - previous.last })
  }
  const [starts, positions] = [folds.map(({ start }) => start), folds.map(({ position }) => position)]
  return {
    /** @param {number} line */
    positionOf(line) {
      const { last, position } = folds[firstAbove(starts, line) - 1]
      return position + Math.max(0, line - last)
    },
    /** @param {number} position */
    lineAt(position) {
      const fold = folds[firstAbove(positions, position) - 1]
      return position === fold.position ? fold.start : fold.last + position - fold.position
    },
  }
}
