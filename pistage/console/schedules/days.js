// @ts-check
// A calendar grid of a schedule's results, with one row per month. Clicking a day opens a dialog to run it again.

import { may } from '../access.js'
import { get } from '../api.js'
import { confirm, dialog } from '../dialog.js'
import { h } from '../dom.js'
import { address, link } from '../router.js'
import { stateIcon, stateMark } from '../states.js'
import { watched } from '../watched.js'

/** @typedef {{date: string, counts: Record<string, number>, occurrences: number, run: string | null}} Day */

/**
 * The icon state and label for each result of an occurrence, in order of priority: a day shows the first that applies.
 * @type {Record<string, [string, string]>}
 */
const RESULTS = {
  failed: ['failed', 'failed'], lost: ['lost', 'lost'], cancelled: ['cancelled', 'cancelled'], running: ['running', 'running'],
  missing: ['dot', 'not run'], unknown: ['pending', 'unknown'], removed: ['pending', 'ran, result unknown'], succeeded: ['succeeded', 'succeeded'],
}
const DAYS_OF_MONTH = Array.from({ length: 31 }, (_, at) => String(at + 1).padStart(2, '0'))

/** @param {Day} day */
const resultsOf = (day) => Object.keys(RESULTS).filter((result) => day.counts[result])
/** @param {Day} day */
const wordsOf = (day) => resultsOf(day).map((result) => `${day.occurrences > 1 ? `${day.counts[result]} ` : ''}${RESULTS[result][1]}`).join(', ')

/**
 * Return the date to which a key moves the focus, if any.
 * @param {string[]} dates Oldest first. @param {string} date @param {string} key
 */
function dateAfterKey(dates, date, key) {
  const at = dates.indexOf(date)
  /**
   * Return the date in the month of `other` that is closest to the current day of the month.
   * @param {string | undefined} other
   */
  const inMonthOf = (other) => {
    const month = dates.filter((one) => one.slice(0, 7) === other?.slice(0, 7))
    return month.find((one) => one.slice(8) >= date.slice(8)) ?? month.at(-1)
  }
  /** @type {Record<string, string | undefined>} */
  const moves = {
    ArrowLeft: dates[at - 1], ArrowRight: dates[at + 1], Home: dates[0], End: dates.at(-1),
    ArrowUp: inMonthOf(dates.findLast((one) => one < date.slice(0, 7))), ArrowDown: inMonthOf(dates.find((one) => one > `${date.slice(0, 7)}-31`)),
  }
  return moves[key]
}

/** @param {import('../listed.js').Frame} frame @param {string} path The schedule's API path. */
export function dayGrid(frame, path) {
  /**
   * The last date of each page that precedes the current page.
   * @type {string[]}
   */
  const cursors = []
  let focused = ''
  let isRevealed = false
  /** @type {{value: {items: Day[], next: string | null} | null, refresh: () => void, close: () => void}} */
  const known = watched(frame, (/** @type {AbortSignal} */ signal) => get(`${path}/days`, { cursor: cursors.at(-1), since_creation: true }, { signal }), ['schedule', 'run'])

  /** @param {Parameters<typeof frame.act>} request */
  async function change(...request) {
    dialog.close()
    if (await frame.act(...request)) known.refresh()
    document.getElementById(`day-${focused}`)?.focus() // removing a dialog does not restore the focus
  }
  /** @param {Day} day */
  function openDay(day) {
    const { date } = day
    const again = () => (day.occurrences > 1
      ? change(`Backfill of ${date} started`, 'POST', `${path}/backfill`, { from: date, to: date })
      : change(`Run for ${date} started`, 'POST', `${path}/run`, { at: date }))
    const does = day.occurrences > 1 ? `Start all ${day.occurrences} runs` : day.run ? 'Run again' : 'Run this day'
    dialog.open(date, () => [
      h('p', {}, stateMark(RESULTS[resultsOf(day)[0]][0], wordsOf(day))),
      h('p', { class: 'actions' },
        may('runner') && h('button', { class: 'main', on: { click: again } }, does),
        day.run && link(address(['runs', day.run]), 'Show the latest run', { class: 'button', on: { click: dialog.close } })),
    ])
  }
  /** @param {Day} day @param {string[]} dates */
  function cell(day, dates) {
    const [state] = RESULTS[resultsOf(day)[0]]
    /** @param {KeyboardEvent} event */
    const keydown = (event) => {
      const to = dateAfterKey(dates, day.date, event.key)
      if (to) document.getElementById(`day-${to}`)?.focus()
      else if (event.key === 'Enter' || event.key === ' ') openDay(day)
      else return
      event.preventDefault()
    }
    const label = `${day.date}: ${wordsOf(day)}`
    return h('div', {
      key: day.date, id: `day-${day.date}`, role: 'gridcell', class: 'day', 'aria-label': label, title: label,
      tabindex: day.date === (dates.includes(focused) ? focused : dates.at(-1)) ? 0 : -1,
      on: { keydown, click: () => openDay(day), focus: () => { focused = day.date; frame.draw() } },
    }, stateIcon(state))
  }
  /**
   * Scroll to the latest day once, because a narrow screen may otherwise show only empty days.
   * @param {HTMLElement} element
   */
  function revealLatest(element) {
    const latest = !isRevealed && element.querySelector('[tabindex="0"]')
    if (latest) element.scrollLeft = latest.getBoundingClientRect().right - element.getBoundingClientRect().right + 8
    isRevealed = true
  }
  /** @param {Day[]} items */
  function grid(items) {
    const byDate = new Map(items.map((day) => [day.date, day]))
    const dates = [...byDate.keys()].sort()
    const shown = Object.keys(RESULTS).filter((result) => items.some((day) => resultsOf(day)[0] === result))
    return [
      h('div', { role: 'grid', class: 'days', 'aria-label': 'Results by day', update: revealLatest },
        h('div', { role: 'row' }, h('div', { role: 'columnheader' }, 'Month'), DAYS_OF_MONTH.map((day) => h('div', { role: 'columnheader' }, String(Number(day))))),
        [...new Set(dates.map((date) => date.slice(0, 7)))].map((month) => h('div', { role: 'row', key: month },
          h('div', { role: 'rowheader' }, month),
          DAYS_OF_MONTH.map((number) => {
            const day = byDate.get(`${month}-${number}`)
            return day ? cell(day, dates) : h('div', { key: number, role: 'gridcell' })
          })))),
      h('p', { class: 'days-legend' }, shown.map((result) => stateMark(...RESULTS[result]))),
    ]
  }
  /** @param {any} backfill */
  function progress({ from, to, state, succeeded, total, failed, reason }) {
    const cancel = () => confirm('Cancel the backfill', 'Its unfinished runs are cancelled too.', 'Cancel backfill', () => change('Backfill cancelled', 'DELETE', `${path}/backfill`))
    return h('p', { role: 'status' }, `Backfill from ${from} to ${to}: ${state}, ${succeeded} of ${total} succeeded, ${failed} failed. `, h('bdi', {}, reason),
      state === 'running' && may('runner') && h('button', { on: { click: cancel } }, 'Cancel backfill'))
  }
  /** @param {string} text @param {() => void} move */
  const pager = (text, move) => h('button', { key: text, on: { click: () => { move(); known.refresh() } } }, text)

  return {
    close: known.close,
    /** @param {{timezone: string, backfill: any}} schedule */
    view({ timezone, backfill }) {
      const { items = [], next = null } = known.value ?? {}
      return h('section', { class: 'sheet days-sheet', 'aria-label': 'Days' },
        h('h2', {}, 'Days ', h('span', { class: 'zone' }, timezone)),
        backfill && progress(backfill),
        items.length > 0 ? grid(items) : known.value && h('p', { class: 'quiet' }, next ? 'No scheduled times on these days.' : 'No scheduled time has passed yet.'),
        h('p', { class: 'days-legend' }, next && pager('Earlier', () => cursors.push(next)), cursors.length > 0 && pager('Later', () => cursors.pop())))
    },
  }
}
