// Checks a definition while somebody writes it: its findings, its inputs and its plan.

import { Problem, send } from '../api.js'
import { live } from '../live.js'

const PAUSE_MS = 250 // of somebody who writes

// `body()` is what would be sent to make a run. `soon()` checks it after a pause, `now()` at once.
export function checking(frame, body) {
  let request = new AbortController()
  let timer = 0
  // `found` is the answer of `lint`; `faults` say why there is no plan though that found nothing.
  // `last` is the last plan that there was.
  const self = { found: null, plan: null, last: null, faults: [], soon, now, close }

  async function now() {
    clearTimeout(timer)
    request.abort()
    request = new AbortController()
    const options = { signal: request.signal }
    try {
      const found = await send('POST', '/lint', body(), {}, options)
      // A text with a mistake keeps its name and its fields.
      self.found = { ...found, name: found.name ?? self.found?.name, inputs: found.inputs ?? self.found?.inputs }
      self.faults = []
      const hasError = found.findings.some(({ severity }) => severity === 'error')
      self.plan = hasError ? null : (await send('POST', '/plan', body(), {}, options)).plan
      self.last = self.plan ?? self.last
    } catch (error) {
      if (error.name === 'AbortError') return
      self.plan = null
      if (error instanceof Problem && error.code === 'invalid') {
        self.faults = error.findings.length ? error.findings : [{ severity: 'error', message: error.message, hint: error.hint }]
      } else frame.miss(error)
    }
    frame.draw()
  }
  function soon() {
    clearTimeout(timer)
    timer = setTimeout(now, PAUSE_MS)
  }
  const again = () => { if (self.found) soon() }
  const ends = [
    live.on('changed', ({ kind }) => { if (kind === 'action') again() }),
    live.on('removed', ({ kind }) => { if (kind === 'action') again() }),
    live.on('reset', again),
  ]
  function close() {
    clearTimeout(timer)
    request.abort()
    for (const end of ends) end()
  }
  return self
}
