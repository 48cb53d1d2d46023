// @ts-check
// The fold state of an open log: which groups are open, by default or by choice, and which lines are visible.

import { foldingOf, groupsOf } from './groups.js'
import { Outline } from './outline.js'
import { firstAbove } from './search.js'

/**
 * @typedef {import('./groups.js').Group} Group
 * @typedef {import('./outline.js').Lines} Lines
 */

export class Folds {
  outline
  #isFailed = false
  #areAllOpen = false
  /** @type {Map<number, boolean>} Whether the user opened or folded the group, by the line of its title. */
  #choices = new Map()
  /** @type {number[]} Sorted lines that keep their groups open, even groups that are not known yet. */
  #revealed = []
  /** @type {Map<number, Group>} */
  #groups = new Map()
  /** @type {Record<'undecided' | 'unmatched' | 'starts' | 'lasts', number[]>} */
  #lines = { undecided: [], unmatched: [], starts: [], lasts: [] }
  #folding = foldingOf([])

  /** @param {import('./outline.js').Search} search */
  constructor(search) {
    this.outline = new Outline(search)
  }

  /** @param {number} line */
  positionOf = (line) => this.#folding.positionOf(line)

  /** @param {number} position */
  lineAt = (position) => this.#folding.lineAt(position)

  /** @param {number} line */
  isHidden = (line) => this.lineAt(this.positionOf(line)) !== line

  /** Return the number of known groups around a line. @param {number} line */
  depthOf = (line) => firstAbove(this.#lines.starts, line - 1) - firstAbove(this.#lines.lasts, line - 1)

  /** Return the group whose title is on this line, if it can be folded. @param {number} line */
  groupAt(line) {
    const group = this.#groups.get(line)
    return group && { ...group, isOpen: this.#isOpen(group) }
  }

  /** Return the lines to pass to `outline.load`, if any. Call `update` after that. @param {Lines} screen @param {number} total */
  nextPage(screen, total) {
    return this.outline.nextPage(screen, total, this.#lines.undecided, this.#lines.unmatched)
  }

  /** Recompute the groups from the outline. */
  update() {
    const { markers, to, hasEnd } = this.outline
    const { groups, unmatched } = groupsOf(markers, { to, hasEnd, isFailed: this.#isFailed })
    const foldable = groups.filter(({ start, last }) => last > start)
    this.#groups = new Map(foldable.map((group) => [group.start, group]))
    this.#lines = {
      unmatched,
      undecided: groups.filter(({ isDecided }) => !isDecided).map(({ start }) => start),
      starts: foldable.map(({ start }) => start),
      lasts: foldable.map(({ last }) => last).sort((one, other) => one - other),
    }
    this.#fold()
  }

  /** @param {boolean} isFailed Whether the step has failed. */
  setFailed(isFailed) {
    if (isFailed === this.#isFailed) return
    this.#isFailed = isFailed
    this.update()
  }

  /** @param {number} line */
  toggle(line) {
    this.#choices.set(line, !this.groupAt(line)?.isOpen)
    this.#fold()
  }

  /** Open all groups, or return to the defaults. */
  toggleAll() {
    this.#areAllOpen = !this.#areAllOpen
    this.#choices.clear()
    this.#revealed = []
    this.#fold()
  }

  /** Open the groups around a line, and keep them open. @param {number} line */
  reveal(line) {
    const index = firstAbove(this.#revealed, line)
    if (this.#revealed[index - 1] !== line) this.#revealed.splice(index, 0, line)
    for (const [start, isOpen] of this.#choices) {
      if (!isOpen && start < line && line <= (this.#groups.get(start)?.last ?? Infinity)) this.#choices.delete(start)
    }
    this.#fold()
  }

  /** @param {Group} group */
  #isOpen({ start, last, isOpen }) {
    return this.#choices.get(start) ?? (isOpen || this.#areAllOpen || this.#revealed[firstAbove(this.#revealed, start)] <= last)
  }

  #fold() {
    this.#folding = foldingOf([...this.#groups.values()].filter((group) => !this.#isOpen(group)))
  }
}
