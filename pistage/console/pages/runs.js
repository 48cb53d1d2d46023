// All runs, the newest first, as they change.

import { may } from '../access.js'
import { get, send } from '../api.js'
import { confirm } from '../dialog.js'
import { h } from '../dom.js'
import { live } from '../live.js'
import { empty } from '../pieces.js'
import { address, link } from '../router.js'
import { filterBar, fits, isFiltered, queryOf } from '../runs/filters.js'
import { runRow } from '../runs/row.js'
import { waitingReasons } from '../runs/waiting.js'
import { isOver } from '../states.js'
import { table } from '../table.js'

const PAGE = 50
const ROW_MIN = 40 // px
const COLUMNS = ['', 'State', 'Run', 'Commit', 'Started', 'Duration']

export function open(place, frame) {
  let filters = place.query
  let runs = new Map() // by id
  let hasCommits = false
  let next = null
  let room = PAGE
  let isKnown = false
  let isWhole = false // before that, only the rows that a window shows are drawn: so they are seen earlier
  const chosen = new Set()
  const reasons = waitingReasons(frame)
  let request = new AbortController()

  const newestFirst = () => [...runs.values()].sort((one, other) => (one.id < other.id ? 1 : -1))
  const load = async (cursor = null) => {
    request.abort()
    request = new AbortController()
    const { signal } = request
    try {
      const page = await get('/runs', { ...queryOf(filters), limit: PAGE, cursor }, { signal })
      if (!cursor) runs = new Map()
      for (const run of page.items) runs.set(run.id, run)
      next = page.next
      room = Math.max(PAGE, runs.size)
      isKnown = true
      frame.draw()
      requestAnimationFrame(() => setTimeout(() => { isWhole = true; frame.draw() }))
    } catch (error) {
      frame.miss(error)
    }
  }
  const update = (run) => {
    if (fits(run, filters)) runs.set(run.id, run)
    else runs.delete(run.id)
    forgetOldest()
    frame.draw()
  }
  // However long the page is open, it shows no more than somebody asked for. What they chose stays.
  const forgetOldest = () => {
    const ids = [...runs.keys()].filter((id) => !chosen.has(id)).sort().reverse()
    if (ids.length > room) next = ids[room - 1]
    for (const id of ids.slice(room)) runs.delete(id)
  }
  const ends = [
    live.on('run', update),
    live.on('removed', ({ kind, id }) => { if (kind === 'run' && runs.delete(id)) frame.draw() }),
    live.on('reset', () => load()),
  ]
  const clock = setInterval(() => {
    if (document.hidden || ![...runs.values()].some((run) => !isOver(run.state))) return
    reasons.look(newestFirst())
    frame.draw()
  }, 1000)
  load()

  const each = async (does, path, ids) => {
    const results = await Promise.allSettled(ids.map((id) => send('POST', `/runs/${id}/${path}`)))
    const failed = results.filter(({ status }) => status === 'rejected')
    if (failed.length) frame.fail(failed[0].reason)
    frame.say(`${does}: ${ids.length - failed.length} of ${ids.length}`)
    chosen.clear()
    frame.draw()
  }
  const picked = (isEnded) => [...chosen].filter((id) => runs.has(id) && isOver(runs.get(id).state) === isEnded)
  const cancel = () => {
    const ids = picked(false)
    confirm('Cancel runs', `Selected runs still in progress: ${ids.length}.`, `Cancel ${ids.length}`, () => each('Cancelled', 'cancel', ids))
  }
  const retry = () => import('../run/retries.js').then((one) => one.confirmRetries(picked(true), runs, each)).catch(frame.fail)

  const choose = (id, isChosen) => {
    chosen[isChosen ? 'add' : 'delete'](id)
    frame.draw()
  }

  return {
    title: 'Runs',
    keys: {
      j: { does: 'next run', run: () => focusNext(1) },
      k: { does: 'previous run', run: () => focusNext(-1) },
      f: { does: 'next failed run', run: () => focusNext(1, '.state.is-failed') || frame.say('No failed runs in the list') },
    },
    move(to) {
      filters = to.query
      load()
      return true
    },
    close() {
      request.abort()
      reasons.close()
      clearInterval(clock)
      for (const end of ends) end()
    },
    view() {
      const shown = newestFirst()
      const isNothing = isKnown && shown.length === 0 && !isFiltered(filters)
      hasCommits ||= shown.some(({ git }) => git)
      return [
        h('div', { class: 'title' }, h('h1', {}, 'Runs'), !isNothing && link(address('start'), 'Start a run', { class: 'button main' })),
        !isNothing && filterBar(filters, hasCommits),
        isNothing && nothingHasRun(),
        chosen.size > 0 && may('runner') && h('p', { class: 'selection' }, `${chosen.size} selected`,
          h('button', { disabled: !picked(false).length, on: { click: cancel } }, 'Cancel'),
          h('button', { disabled: !picked(true).length, on: { click: retry } }, 'Retry')),
        isKnown && shown.length === 0 && !isNothing && empty('No matching runs', h('p', {}, link(address('runs'), 'Clear filters', { class: 'button' }))),
        shown.length > 0 && table(COLUMNS.filter((name) => hasCommits || name !== 'Commit'), shown.slice(0, isWhole ? shown.length : innerHeight / ROW_MIN).map((run) => runRow(run, {
          hasCommits, isChosen: chosen.has(run.id), choose, waiting: reasons.of(run),
        })), { class: 'runs' }),
        next && h('p', {}, h('button', { on: { click: () => load(next) } }, 'Show more')),
      ]
    },
  }
}

// Focus the link of the next row that has such a `mark`, around the end of the list. Says whether there is one.
export function focusNext(by, mark = 'a') {
  const rows = [...document.querySelectorAll('main tbody tr')]
  if (by < 0) rows.reverse()
  const after = rows.findIndex((row) => row.contains(document.activeElement)) + 1
  const next = [...rows.slice(after), ...rows.slice(0, after)].find((row) => row.querySelector(mark))
  next?.querySelector('.name a').focus()
  return next !== undefined
}

export const nothingHasRun = () => empty('No runs yet',
  h('p', {}, may('editor') ? 'Start with an example, or write your own pipeline in YAML.'
    : 'Runs appear here when they start.'),
  link(address('start'), 'Start your first run', { class: 'button main' }),
  may('admin') && h('p', {}, 'To check every push, ', link(address('repositories'), 'connect a repository'), '.'))
