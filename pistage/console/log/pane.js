// @ts-check
// The log pane: the selected part of a run's logs, with its step heading, command, search bar and toolbar.

import { addressOf } from '../api.js'
import { h } from '../dom.js'
import { goWith } from '../router.js'
import { parentOf } from '../run/groups.js'
import { hasReusedLogs } from '../run/reuse.js'
import { silenceOf } from '../run/words.js'
import { settings } from '../settings.js'
import { hashOf, rangeIn } from './range.js'
import { searchBar } from './search_bar.js'
import { outputOf } from './source.js'
import { commandsOf, headingOf, partsOf, soleStepOf, usageOf } from './step.js'
import { openLog } from './view.js'

/**
 * @typedef {import('../run/types.js').Run} Run
 * @typedef {import('../run/types.js').Selection} Selection
 * @typedef {object} Host The state that the page provides to the pane.
 * @property {string} id The run's ID, as given in the URL.
 * @property {() => Run?} run
 * @property {() => import('../run/types.js').Place} place
 * @property {() => Selection} selection
 * @property {() => boolean} isEnd Whether the log should open scrolled to its end.
 * @property {boolean} takesFocus
 */

/**
 * Create the log pane. The page must call `moved` after each change of its URL.
 * @param {import('../run/types.js').Frame} frame @param {Host} host
 */
export function outputPane(frame, { id, run, place, selection, isEnd, takesFocus }) {
  /** @type {any} */
  let log = null
  let opened = '' // the `key()` for which `log` was opened
  const commandOf = commandsOf(frame)
  /** @type {{selection: string, key: string, state: any}?} */
  let last = null // the most recently opened log
  const key = () => JSON.stringify([selection(), hasReusedLogs(run(), selection().task)]) // a change reopens the log
  const search = searchBar(frame, {
    run: id, selection, log: () => log, place,
    show: (/** @type {number} */ line) => goWith(selection(), { hash: hashOf({ first: line, last: line }) }),
  })

  /** @param {HTMLElement} element */
  function mount(element) {
    const [shown, { path, hash }] = [selection(), place()]
    let range = rangeIn(hash)
    const selected = JSON.stringify(selection())
    const seen = last?.selection === selected && last.key !== key() && last.state.total ? last.state.seen : null
    const mine = openLog(element, {
      run: id, selection: shown, path, frame, range, isEnd: seen ? seen.hasEnd : hash === 'end' || isEnd(),
      hasOrigins: () => !shown.task || Boolean(run()?.tasks.some((task) => parentOf(task) === shown.task)),
      soleStep: () => soleStepOf(run(), shown),
      silence: () => !shown.stream && silenceOf(partsOf(run(), shown)),
      onChange() { // scrolling alone does not require a redraw
        if (range !== log?.state.range) frame.draw()
        range = log?.state.range
      },
    })
    ;[log, opened, last] = [mine, key(), { selection: selected, key: key(), state: mine.state }]
    if (seen && !seen.hasEnd && !range) mine.toLine(seen.first)
    search.begin()
    if (takesFocus && document.activeElement === document.body) mine.focus()
    if (range) frame.draw()
    return () => {
      mine.close()
      if (log === mine) log = null
    }
  }

  return {
    get log() { return log },
    close: search.close,
    keys: () => log && {
      n: { does: 'next match', run: () => search.walk(1) },
      N: { does: 'previous match', run: () => search.walk(-1) },
      e: { does: 'open or fold all groups', run: log.toggleGroups },
      ...(document.activeElement?.matches('.lines') && { Enter: { does: 'next match', run: () => search.walk(1) } }),
      // Leave these keys to the browser if the page or the focused element can scroll.
      ...(document.documentElement.scrollHeight <= innerHeight && !document.activeElement?.closest('.command, .callout')
        && Object.fromEntries(Object.entries(log.keys).map(([name, does]) => [name, { does: 'scroll', run: does }]))),
    },
    moved() {
      if (!log || key() !== opened) return // the next redraw opens a different log
      if (place().hash === 'end') log.toEnd()
      else log.show(rangeIn(place().hash))
      search.begin()
    },
    view() {
      const [known, shown] = [run(), selection()]
      const parts = partsOf(known, shown)
      return h('div', { key: 'output', class: 'output' },
        h('div', { key: 'tools', class: 'log-tools' }, known && headingOf(known, parts), search.view(), tools(id, known, shown)),
        known && commandOf(known, parts),
        h('div', { key: 'lines', class: 'log-place' },
          h('div', { key: key(), class: 'log', mount }),
          log?.state.range && key() === opened && rangeView(log)),
        usageOf(parts.step))
    },
  }
}

/** @param {string} id @param {Run?} run @param {Selection} shown */
function tools(id, run, shown) {
  const hasTimes = settings.get('log.times') === 'yes'
  const file = `${[run?.name ?? 'run', run?.number, ...Object.values(shown)].join('-').replace(/[^\p{L}\p{N}._-]+/gu, '_')}.log`
  return [
    h('div', { role: 'group', 'aria-label': 'Stream' }, [null, 'stdout', 'stderr'].map((stream) => h('button', {
      'aria-pressed': (shown.stream ?? null) === stream, on: { click: () => goWith({ stream }, { hash: '' }) },
    }, stream ?? 'both'))),
    h('button', { 'aria-pressed': hasTimes, on: { click: () => settings.set('log.times', hasTimes ? 'no' : 'yes') } }, 'Timestamps'),
    h('a', { class: 'button', download: file, href: addressOf(outputOf(id), { ...shown, download: 1 }) }, 'Download'),
  ]
}

/** @param {{state: {range: {first: number, last: number}}, copyLines: (first: number, last: number) => void}} log */
function rangeView({ state: { range: { first, last } }, copyLines }) {
  return h('p', { key: 'range', class: 'log-range' }, first === last ? `Line ${first + 1}` : `Lines ${first + 1}–${last + 1}`,
    h('button', { on: { click: () => copyLines(first, last) } }, 'Copy'),
    h('button', { class: 'plain', 'aria-label': 'Clear selection', on: { click: () => goWith({}, { hash: '' }) } }, '×'))
}
