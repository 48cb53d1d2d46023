// @ts-check
// Keeps the rows of the home page in place while the pointer or the keyboard focus is on them. Their contents still update.

import { h } from '../dom.js'

/**
 * @typedef {{key: string, view: () => unknown}} Row The key is unique on the page.
 * @typedef {{key: string, rows: Row[], view: (rows: unknown[]) => unknown}} Section
 */

const IN_USE = '.home:hover, .home :focus-visible'

/** @param {Section[]} sections */
const layoutOf = (sections) => JSON.stringify(sections.map(({ key, rows }) => [key, rows.map((row) => row.key)]))

/** @param {import('../listed.js').Frame} frame */
export function steadyLayout(frame) {
  /** @type {Section[]?} */
  let shown = null
  let shownQuery = ''
  const release = () => {
    shown = null
    frame.draw()
  }
  /** @param {Section[]} sections @param {string} query What the user asked for. A new query is shown at once. */
  return (sections, query) => {
    const fresh = new Map(sections.flatMap(({ rows }) => rows.map((row) => [row.key, row])))
    shown = shown && query === shownQuery && document.querySelector(IN_USE)
      ? shown.map((section) => ({ ...section, rows: section.rows.map((row) => fresh.get(row.key) ?? row) }))
      : sections
    shownQuery = query
    return [
      h('div', { key: 'home', class: 'home', on: { pointerleave: frame.draw, focusout: frame.draw } },
        shown.map(({ rows, view }) => view(rows.map((row) => row.view())))),
      layoutOf(shown) !== layoutOf(sections) && h('button', { key: 'updates', class: 'main updates', on: { click: release } }, 'Show updates'),
    ]
  }
}
