// @ts-check
// Loads a run for its pages, and reloads it whenever it changes.

import { get } from '../api.js'
import { live } from '../live.js'
import { isOver, withProbes, wordOf } from '../states.js'
import { showInTab } from '../tab.js'
import { inOrder } from './choice.js'
import { withHeld } from './holds.js'
import { textOf } from './name.js'

/** @typedef {import('./types.js').Run} Run */

const READ_MS = 1000 // minimum interval between reloads of a changing run
const UNTOLD_MS = 5000 // polling interval without an event stream, such as behind a buffering proxy
const SHARE = 4 // large runs reload less often, so that loading takes at most a quarter of the time

/** @param {string} id @param {import('./types.js').Frame} frame @param {(run: Run) => void} changed Called after each load. */
export function readingOf(id, frame, changed) {
  const request = new AbortController()
  const self = { run: /** @type {Run?} */ (null), isGone: false, signal: request.signal, take, read, close }
  let [timer, readAt, pause] = [0, 0, READ_MS]
  let [isReading, isDirty] = [false, false]

  /** @param {Run} answer */
  function take(answer) {
    if (request.signal.aborted) return // the page was closed
    if (self.run && self.run.state !== answer.state) frame.say(`${textOf(answer)}: ${wordOf(answer.state)}`)
    self.run = { ...answer, tasks: inOrder(answer.tasks.map(withHeld).map(withProbes)) }
    showInTab(answer.state)
    changed(self.run)
    frame.draw()
  }
  async function read() {
    clearTimeout(timer)
    ;[timer, readAt, isReading, isDirty] = [0, Date.now(), true, false]
    try {
      take(await get(`/runs/${encodeURIComponent(id)}`, {}, { signal: request.signal }))
    } catch (error) {
      self.isGone = /** @type {{code?: string}} */ (error).code === 'not_found'
      if (self.isGone) frame.draw()
      else frame.miss(error)
    }
    pause = Math.max(READ_MS, (Date.now() - readAt) * SHARE)
    isReading = false
    if (isDirty) soon()
  }
  function soon() {
    isDirty = true
    if (!isReading && !timer) timer = setTimeout(read, Math.max(0, readAt + pause - Date.now()))
  }
  const ends = [
    live.on('run', (/** @type {{id: string}} */ one) => { if (one.id === (self.run?.id ?? id)) soon() }),
    live.on('reset', soon),
    live.on('changed', (/** @type {{kind: string}} */ { kind }) => { if (kind === 'repository' && self.run?.stop) soon() }),
    live.on('removed', (/** @type {{kind: string, id: string}} */ gone) => {
      self.isGone ||= gone.kind === 'run' && gone.id === self.run?.id
      if (self.isGone) frame.draw()
    }),
  ]
  const clock = setInterval(() => {
    if (self.isGone || (self.run && isOver(self.run.state))) return
    if ((!self.run || !live.isConnected) && Date.now() > readAt + UNTOLD_MS) soon()
    if (self.run) frame.draw()
  }, 1000)
  function close() {
    request.abort()
    clearInterval(clock)
    clearTimeout(timer)
    for (const end of ends) end()
    showInTab(null)
  }
  read()
  return self
}
