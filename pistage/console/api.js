// Requests to /api/v1 of the master that served the page. The session's cookie goes with each by itself.

import { base, project } from './router.js'

const BASE = `${base}/api/v1`

// What the API answers instead of a value: says what happened and what to do.
export class Problem extends Error {
  constructor({ code = 'internal', status = 0, detail = '', hint = '', remedy = undefined, findings = [], changes = [], wait_s: waitS = 0 }) {
    super(detail || code)
    Object.assign(this, { code, status, detail: detail || code, hint, remedy, findings, changes, waitS })
  }
}

const onState = new Set()
let noteFirst
// Whether the last answer came from a master that had no leader to ask, and is as old as it may be.
// `since` is the first entry of the log after which something may be missing in what was read; `first` waits for it.
export const reads = { isStale: false, since: null, first: new Promise((resolve) => { noteFirst = resolve }), onChange: (listener) => onState.add(listener) }

function noteStale(isStale) {
  if (reads.isStale === isStale) return
  reads.isStale = isStale
  for (const listener of onState) listener()
}

export function addressOf(path, query = {}) {
  const search = new URLSearchParams()
  for (const [name, value] of Object.entries({ project: project(), ...query })) {
    for (const one of Array.isArray(value) ? value : [value]) {
      if (one !== null && one !== undefined && one !== '' && one !== false) search.append(name, one === true ? '1' : one)
    }
  }
  return `${BASE}${path}${search.size ? `?${search}` : ''}`
}

async function problemOf(response) {
  try {
    return new Problem({ status: response.status, ...(await response.json()) })
  } catch {
    return new Problem({ status: response.status, detail: `${response.status} ${response.statusText}` })
  }
}

// Asked again when the connection breaks: what reads or replaces, and what the master makes only once for its key.
const RETRIES_MS = [100, 400, 1500]
const isRepeatable = ({ method = 'GET', headers }) => method !== 'POST' || Boolean(headers['Idempotency-Key'])
export const pause = (ms) => new Promise((resolve) => { setTimeout(resolve, ms) })

// `take` makes the result of the answer, whose connection can still break then.
async function ask(path, query, { take = (response) => response, ...options } = {}) {
  for (let tries = 0; ; tries += 1) {
    try {
      const response = await fetch(addressOf(path, query), { credentials: 'same-origin', ...options })
      if (!response.ok) throw await problemOf(response)
      const index = response.headers.get('Pistage-Applied-Index')
      if (index !== null) {
        reads.since = Math.min(reads.since ?? Infinity, index)
        noteFirst()
      }
      return await take(response)
    } catch (error) {
      if (error.name === 'AbortError' || error instanceof Problem) throw error
      if (tries === RETRIES_MS.length || !isRepeatable(options)) throw unreachable()
      await pause(RETRIES_MS[tries])
    }
  }
}

const unreachable = () => new Problem({ code: 'unreachable', detail: 'the master is not responding', hint: 'try again in a moment' })

async function read(path, query, options) {
  if (reads.isStale) {
    // Asks for the newest state again as soon as the event stream tells of a leader.
    return ask(path, { ...query, stale: 1 }, options)
  }
  try {
    return await ask(path, query, options)
  } catch (error) {
    if (error.code !== 'unavailable') throw error
    const result = await ask(path, { ...query, stale: 1 }, options)
    noteStale(true)
    return result
  }
}

export const hasLeader = () => noteStale(false)

// The value at `path`; without a leader the newest that this master has.
export async function get(path, query, { signal } = {}) {
  return read(path, query, { signal, take: valueOf }) // without a header: browsers reuse what the page preloads only so
}

// Change something. `body` is sent as JSON, a text as it is. What makes a run makes no second one with the same `key`.
export async function send(method, path, body, query, { signal, type, condition, key = randomKey() } = {}) {
  const headers = { Accept: 'application/json', ...condition }
  if (method === 'POST' && /^\/(runs|scripts|lint|plan)(\/|$)|^\/schedules\/[^/]+\/(run|backfill)$|^\/repositories\/[^/]+\/runs$/.test(path)) headers['Idempotency-Key'] = key
  if (condition) headers['Idempotency-Key'] = key
  if (body !== undefined) headers['Content-Type'] = type ?? (typeof body === 'string' ? 'application/yaml' : 'application/json')
  const text = body === undefined || typeof body === 'string' ? body : JSON.stringify(body)
  return ask(path, query, { method, headers, body: text, signal, take: valueOf })
}

const valueOf = (response) => (response.status === 204 ? null : response.json())

export const randomKey = () => Array.from(crypto.getRandomValues(new Uint8Array(16)), (byte) => byte.toString(16).padStart(2, '0')).join('')

// The answer itself, for its headers or its bytes.
export const fetchFrom = (path, query, options) => read(path, query, options)

// Values of newline-delimited JSON, as they come.
export async function* lines(path, query, { signal } = {}) {
  const response = await read(path, query, { signal, headers: { Accept: 'application/x-ndjson' } })
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader()
  let rest = ''
  try {
    for (;;) {
      const { value, done } = await reader.read()
      const complete = (rest + (value ?? '')).split('\n')
      rest = done ? '' : complete.pop()
      for (const line of complete) if (line) yield JSON.parse(line)
      if (done) return
    }
  } finally {
    reader.cancel().catch(() => {}) // whoever stops reading lets go of the connection
  }
}
