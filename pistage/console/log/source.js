// The lines of a run's output by number: those near what is seen are kept, others are loaded when they are wanted.

import { lines } from '../api.js'
import { entriesOf, hasLine } from './entries.js'

const BLOCK = 200 // lines of a request
const AHEAD = 60 // lines around what is seen that are loaded, too
const BLOCK_SIZE = 4 << 20 // characters after which a request ends early
const KEPT_SIZE = 24 << 20
const KEPT_LINES = 40_000

export const outputOf = (run) => `/runs/${encodeURIComponent(run)}/logs`

// `onChange()` follows each change, `onProblem(error)` what keeps lines from being loaded. `isNeeded(line)` is false
// for a line that need not be loaded, and `after(line)` is the next line that is not folded away.
export function lineSource(run, selection, { onChange, onProblem, isNeeded, after }) {
  const known = new Map() // line number → entry
  let size = 0
  let total = null // lines there are; null until that is known
  let hasEnd = false // what may stand behind the last line is known
  let isHeavy = false // so long are the lines that none are loaded ahead
  let request = null
  let turn = 0 // counts the looks at the end: an answer from before the last one is not the newest

  const ask = (query, signal) => lines(outputOf(run), { ...selection, by: 'line', ...query }, { signal })
  const isMissing = (line) => !known.has(line) || known.get(line).isStale
  const forget = (line) => {
    size -= known.get(line)?.size ?? 0
    known.delete(line)
  }
  const keep = (entry, isNewest) => {
    entry.isStale = !entry.isFinal && !isNewest
    forget(entry.line)
    known.set(entry.line, entry)
    size += entry.size
  }

  // Load up to `count` lines from `first` on, and notice where the output ends.
  async function load(first, count, signal) {
    const mine = turn
    const limit = count + 8 // a line that a gap broke off counts too
    let got = 0
    let last = null
    let loaded = 0
    for await (const entry of entriesOf(ask({ offset: first, limit }, signal), first)) {
      got += entry.rows.filter(({ gap }) => gap === undefined).length
      if (got < limit || entry.isFinal) keep(entry, mine === turn)
      last = entry
      loaded += entry.size
      if (loaded > BLOCK_SIZE) {
        isHeavy = true
        onChange()
        return
      }
    }
    if (got >= limit || mine !== turn) return
    if (last === null && first > 0) {
      if (first !== total) total = await countLines(signal)
    } else total = last === null ? 0 : hasLine(last) ? last.line + 1 : last.line
    hasEnd = true
    for (const line of [...known.keys()]) if (line > total || (line === total && last?.line !== line)) forget(line)
  }

  async function countLines(signal) {
    for await (const item of ask({ offset: -1, limit: 1 }, signal)) if (item.kind === 'line') return item.line + 1
    return 0
  }

  function forgetFar(first, end) {
    if (size < KEPT_SIZE && known.size < KEPT_LINES) return
    const middle = (first + end) / 2
    const far = [...known.keys()].sort((one, other) => Math.abs(other - middle) - Math.abs(one - middle))
    for (const line of far) {
      if (size < KEPT_SIZE / 2 && known.size < KEPT_LINES / 2) return
      if (line < first || line >= end) forget(line)
    }
  }

  function firstMissing(first, end) {
    const last = total === null ? end : Math.min(end, hasEnd ? total : total + 1)
    for (let line = Math.max(0, first); line < last; line = after(line)) if (isMissing(line) && isNeeded(line)) return line
    return null
  }

  // What to ask for so that `missing` is there: up to a block, without what is known, on the side where more will be wanted.
  function blockWith(missing) {
    let end = missing + 1
    while (end < missing + BLOCK && isMissing(end)) end += 1
    if (isHeavy || (missing > 0 && !isMissing(missing - 1))) return [missing, end]
    let start = Math.max(0, end < missing + BLOCK ? end - BLOCK : missing - AHEAD)
    while (!isMissing(start)) start += 1
    return [start, Math.min(end, start + BLOCK)]
  }

  // Folded groups split the screen into several blocks, which are requested together.
  function blocksFrom(first, end) {
    const blocks = []
    for (let missing = first; missing !== null;) {
      let [start, stop] = blockWith(missing)
      while (!isNeeded(start)) start += 1
      while (!isNeeded(stop - 1)) stop -= 1
      blocks.push([start, stop])
      missing = isHeavy || isNeeded(stop) ? null : firstMissing(stop, end)
    }
    return blocks
  }

  function want(first, end) {
    let missing = firstMissing(first, end)
    if (missing === null && !request && !isHeavy) missing = firstMissing(first - AHEAD, end + AHEAD)
    if (missing === null || (request && missing >= request.first && missing < request.end)) return
    request?.controller.abort()
    const blocks = blocksFrom(missing, end)
    const mine = { first: blocks[0][0], end: blocks.at(-1)[1], controller: new AbortController() }
    request = mine
    Promise.all(blocks.map(([start, stop]) => load(start, stop - start, mine.controller.signal))).then(() => {
      if (request === mine) request = null
      forgetFar(first, end)
      onChange()
    }, (error) => {
      if (request === mine) request = null
      if (error.name !== 'AbortError') onProblem(error)
    })
  }

  return {
    get total() { return total },
    get: (line) => known.get(line),
    want,
    // Look how many lines there are now. What could change is loaded again, and new lines come with their text.
    async refresh(signal) {
      const count = await countLines(signal)
      for (const entry of known.values()) if (!entry.isFinal) entry.isStale = true
      turn += 1
      hasEnd = false
      if (total !== null && count > total && !isHeavy) await load(Math.max(total, count - AHEAD), AHEAD, signal)
      total = Math.max(total ?? 0, count)
      onChange()
    },
    close: () => request?.controller.abort(),
  }
}
