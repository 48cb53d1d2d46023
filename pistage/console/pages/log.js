// What a run printed, with all the window for it: any part, searched, with an address for every line.

import { h } from '../dom.js'
import { outputPane } from '../log/pane.js'
import { failuresOf, stepList } from '../log/steps.js'
import { address, go, link } from '../router.js'
import { badgesOf, markOf } from '../run/head.js'
import { nameOf, textOf } from '../run/name.js'
import { readingOf } from '../run/reading.js'
import { isOver, wordOf } from '../states.js'

const SELECTION = ['task', 'step', 'attempt', 'stream', 'kept']

export function open(place, frame) {
  const id = place.path[1]
  let here = place
  let isListOpen = false
  let isKnown = false
  let beginsAtEnd = false // the lines of a run that goes on, once they are in the page
  const selection = () => Object.fromEntries(SELECTION.map((name) => [name, here.query.get(name)]).filter(([, value]) => value))

  const reading = readingOf(id, frame, (run) => {
    const isFollowed = !isKnown && !isOver(run.state) && !here.hash
    isKnown = true
    if (isFollowed && pane.log?.state.seen.first === 0) pane.log.toEnd()
    beginsAtEnd = isFollowed && !pane.log
    pane.log?.redraw()
  })
  const isEnd = () => {
    const was = beginsAtEnd
    beginsAtEnd = false
    return was
  }
  const pane = outputPane(frame, { id, run: () => reading.run, place: () => here, selection, isEnd, takesFocus: true })
  const list = stepList(frame, { hrefOf: (part) => address(['runs', id, 'log'], { stream: selection().stream, ...part }), hasEverything: true })
  frame.draw() // the lines need not wait for what is known of their run

  const nextFailure = () => {
    const failures = reading.run ? failuresOf(reading.run) : []
    if (!failures.length) return frame.say('No failed steps')
    const shown = JSON.stringify(selection())
    const at = failures.findIndex((one) => JSON.stringify(Object.fromEntries(Object.entries(one).map(([name, value]) => [name, String(value)]))) === shown)
    return go(address(['runs', id, 'log'], failures[(at + 1) % failures.length], 'end'))
  }

  return {
    get title() { return reading.run ? `${textOf(reading.run)} ${wordOf(reading.run.state)}, logs` : 'Logs' },
    get keys() { return { f: { does: 'end of the next failed step', run: nextFailure }, ...pane.keys() } },
    move(to) {
      if (to.path[1] !== id) return false
      here = to
      pane.moved()
      return true
    },
    close() {
      reading.close()
      pane.close()
    },
    view() {
      const { run } = reading
      const shown = selection()
      return h('div', { class: 'log-page' },
        h('div', { key: 'title', class: 'title' },
          h('h1', {}, run ? link(address(['runs', id], shown), nameOf(run)) : 'Logs'),
          run && [markOf(run), badgesOf(run)],
          h('button', { class: 'for-narrow', 'aria-expanded': isListOpen, on: { click: () => { isListOpen = !isListOpen; frame.draw() } } }, 'Steps')),
        run && list(run, shown, { key: 'list', class: ['task-list', !isListOpen && 'is-closed'] }),
        h('div', { key: 'pane', class: 'pane' }, pane.view()))
    },
  }
}
