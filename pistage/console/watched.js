// What a page shows, fetched again when the cluster says that it changed.

import { live } from './live.js'

const PAUSE_MS = 500 // a burst of changes is one
const SHARE = 4 // what takes long is read less often: its reads take at most a fourth of the time

// `load(signal)` gives the value; `kinds` are those of `changed` events after which it may be another one.
// `isGone` says that there is no such thing, or no longer.
export function watched(frame, load, kinds, { everyMs = 0 } = {}) {
  const self = { value: null, isKnown: false, isGone: false, refresh, close }
  let request = null
  let isDirty = false // since the last request began
  let pause = PAUSE_MS
  let timer = 0

  async function refresh() {
    clearTimeout(timer)
    request?.abort()
    const mine = (request = new AbortController())
    const begun = Date.now()
    isDirty = false
    try {
      self.value = await load(mine.signal)
      self.isKnown = true
      self.isGone = false
      frame.draw()
    } catch (error) {
      self.isGone = error.code === 'not_found'
      if (self.isGone) frame.draw()
      else frame.miss(error)
    }
    if (mine !== request) return // another has begun, or the page is closed
    request = null
    pause = Math.max(PAUSE_MS, SHARE * (Date.now() - begun))
    if (isDirty || everyMs) timer = setTimeout(refresh, isDirty ? pause : everyMs)
  }
  const soon = () => {
    if (isDirty) return
    isDirty = true
    if (request) return // a value that is on its way still comes, however often it changes
    clearTimeout(timer)
    timer = setTimeout(refresh, pause)
  }
  const ends = [
    live.on('changed', ({ kind }) => { if (kinds.includes(kind)) soon() }),
    live.on('removed', ({ kind }) => { if (kinds.includes(kind)) soon() }),
    live.on('run', () => { if (kinds.includes('run')) soon() }),
    live.on('reset', () => { pause = PAUSE_MS; soon() }), // a read that got no answer took long, too
  ]
  function close() {
    request?.abort()
    request = null
    clearTimeout(timer)
    for (const end of ends) end()
  }
  refresh()
  return self
}
