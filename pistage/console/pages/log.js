// What a run printed: any part of it, searched, with an address for every line.

import { addressOf, get } from '../api.js'
import { h } from '../dom.js'
import { live } from '../live.js'
import { hashOf, rangeIn } from '../log/range.js'
import { searchBar } from '../log/search_bar.js'
import { outputOf } from '../log/source.js'
import { failuresOf, stepList } from '../log/steps.js'
import { openLog } from '../log/view.js'
import { address, go, goWith, link } from '../router.js'
import { nameOf, textOf } from '../run/name.js'
import { settings } from '../settings.js'
import { isOver, stateMark, wordOf } from '../states.js'
import { showInTab } from '../tab.js'

const SELECTION = ['task', 'step', 'attempt', 'stream', 'kept']

export function open(place, frame) {
  const id = place.path[1]
  let here = place
  let run = null
  let log = null
  let isListOpen = false
  let isLoading = false
  let isClosed = false
  let beginsAtEnd = false // the lines of a run that goes on, once they are in the page
  const selection = () => Object.fromEntries(SELECTION.map((name) => [name, here.query.get(name)]).filter(([, value]) => value))

  const load = async () => {
    if (isLoading) return
    isLoading = true
    try {
      const isFirst = run === null
      run = await get(`/runs/${encodeURIComponent(id)}`)
      if (!isClosed) showInTab(run.state)
      const isFollowed = isFirst && !isOver(run.state) && !here.hash
      if (isFollowed && log?.state.seen.first === 0) log.toEnd()
      beginsAtEnd = isFollowed && !log
    } catch (error) {
      if (error.code !== 'not_found') frame.miss(error) // else it stands where the lines would
    }
    isLoading = false
    frame.draw()
  }
  const search = searchBar(frame, {
    run: id, selection, log: () => log, place: () => here,
    show: (line) => goWith({}, { hash: hashOf({ first: line, last: line }) }),
  })
  const ends = [
    live.on('run', (changed) => { if (changed.id === run?.id) load() }),
    live.on('reset', load),
  ]
  load()
  frame.draw() // the lines need not wait for what is known of their run

  const mountLog = (element) => {
    const mine = openLog(element, {
      run: id, selection: selection(), frame, range: rangeIn(here.hash), isEnd: here.hash === 'end' || beginsAtEnd, onChange: frame.draw,
    })
    beginsAtEnd = false
    log = mine
    search.begin()
    if (document.activeElement === document.body) mine.focus()
    return () => {
      mine.close()
      if (log === mine) log = null
    }
  }
  const nextFailure = () => {
    const failures = run ? failuresOf(run) : []
    if (!failures.length) return frame.say('nothing has failed')
    const shown = JSON.stringify(selection())
    const at = failures.findIndex((one) => JSON.stringify(Object.fromEntries(Object.entries(one).map(([name, value]) => [name, String(value)]))) === shown)
    return go(address(['runs', id, 'log'], failures[(at + 1) % failures.length], 'end'))
  }

  return {
    get title() { return run ? `${textOf(run)} ${wordOf(run.state)}, output` : 'Output' },
    get keys() {
      return {
        n: { does: 'next hit', run: () => search.walk(1) },
        N: { does: 'previous hit', run: () => search.walk(-1) },
        ...(document.activeElement.matches('.lines') && { Enter: { does: 'next hit', run: () => search.walk(1) } }),
        f: { does: 'end of the next failed step', run: nextFailure },
        ...Object.fromEntries(Object.entries(log?.keys ?? {}).map(([key, run]) => [key, { does: 'move', run }])),
      }
    },
    move(to) {
      if (to.path[1] !== id) return false
      const before = JSON.stringify(selection())
      here = to
      if (JSON.stringify(selection()) === before) {
        if (to.hash === 'end') log?.toEnd()
        else log?.show(rangeIn(to.hash))
        search.begin()
      }
      return true
    },
    close() {
      isClosed = true
      showInTab(null)
      search.close()
      for (const end of ends) end()
    },
    view() {
      const shown = selection()
      const range = log?.state.range
      return h('div', { class: 'log-page' },
        h('div', { class: 'title' },
          h('h1', {}, run ? link(address(['runs', id]), nameOf(run)) : 'Output'),
          run && stateMark(run.state),
          range && h('p', { class: 'log-range' },
            range.first === range.last ? `Line ${range.first + 1}` : `Lines ${range.first + 1}–${range.last + 1}`,
            h('button', { on: { click: () => log.copyLines(range.first, range.last) } }, 'Copy'),
            h('button', { class: 'plain', 'aria-label': 'Unmark', on: { click: () => goWith({}, { hash: '' }) } }, '×')),
          h('button', { class: 'for-narrow', 'aria-expanded': isListOpen, on: { click: () => { isListOpen = !isListOpen; frame.draw() } } }, 'Steps')),
        h('nav', { class: ['beside', !isListOpen && 'is-closed'], 'aria-label': 'Tasks and steps' }, run && stepList(run, shown, { stream: shown.stream })),
        h('div', { class: 'log-tools' },
          search.view(),
          h('div', { role: 'group', 'aria-label': 'Stream' }, [null, 'stdout', 'stderr'].map((stream) => h('button', {
            'aria-pressed': (shown.stream ?? null) === stream, on: { click: () => goWith({ stream }, { hash: '' }) },
          }, stream ?? 'both'))),
          h('button', { 'aria-pressed': settings.get('log.times') === 'yes', on: { click: toggleTimes } }, 'Times'),
          h('a', { class: 'button', download: fileName(run, shown), href: addressOf(outputOf(id), { ...shown, download: 1 }) }, 'Download')),
        h('div', { key: JSON.stringify(shown), class: 'log', mount: mountLog }))
    },
  }
}

const fileName = (run, shown) =>
  `${[run?.name ?? 'run', run?.number, ...Object.values(shown)].join('-').replace(/[^\p{L}\p{N}._-]+/gu, '_')}.log`

const toggleTimes = () => settings.set('log.times', settings.get('log.times') === 'yes' ? 'no' : 'yes')
