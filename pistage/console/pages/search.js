// Search in what all runs printed, the newest first.

import { lines } from '../api.js'
import { h } from '../dom.js'
import { parse } from '../log/ansi.js'
import { textView } from '../log/rows.js'
import { finder } from '../log/search.js'
import { inText } from '../marks.js'
import { empty } from '../pieces.js'
import { address, goWith, link } from '../router.js'
import { nameOf } from '../run/name.js'
import { plain } from '../said.js'
import { time } from '../time.js'

const AT_ONCE = 200

export function open(place, frame) {
  let query = place.query
  let hits = []
  let unread = []
  let next = null
  let searched = 0
  let isGoing = false
  let isEnded = false // the last answer came to its end
  let request = new AbortController()

  // An answer ends after ten seconds and says where to go on; this goes on until there is a page of hits.
  const search = async (cursor) => {
    request.abort()
    const mine = (request = new AbortController())
    if (!cursor) [hits, unread, searched] = [[], [], 0]
    next = cursor
    if (!query.get('grep')) return frame.draw()
    const wanted = hits.length + AT_ONCE
    isGoing = true
    frame.draw()
    try {
      do {
        isEnded = false
        for await (const one of lines('/logs', { ...options(), cursor: next, limit: wanted - hits.length }, { signal: mine.signal })) {
          if (mine.signal.aborted) return
          take(one)
        }
      } while (next && hits.length < wanted && !mine.signal.aborted)
    } catch (error) {
      frame.fail(error)
    }
    if (mine === request) isGoing = false
    frame.draw()
  }
  const take = (one) => {
    if (one.kind === 'end') [next, searched, isEnded] = [one.next, searched + one.runs, true]
    else if (one.kind === 'refused') unread.push(one)
    else hits.push(one)
    frame.draw()
  }
  const options = () => ({
    grep: query.get('grep'), regex: query.get('regex'), ignore_case: query.get('case') ? null : 1, name: query.get('name'), state: query.get('state'),
  })
  const marked = () => {
    const find = finder({ text: query.get('grep') ?? '', isRegex: query.has('regex'), hasCase: query.has('case') })
    return { hits: (parts) => find(parts.map(({ text }) => text).join('')) }
  }
  const submit = (event) => {
    event.preventDefault()
    const form = new FormData(event.target)
    goWith({ grep: form.get('grep'), name: form.get('name'), state: form.get('state'), regex: form.get('regex'), case: form.get('case') }, { replace: false })
  }
  search(null)

  return {
    get title() { return query.get('grep') ? inText`${query.get('grep')} in all logs` : 'Search logs' },
    move(to) {
      query = to.query
      search(null)
      return true
    },
    close: () => request.abort(),
    view: () => [
      h('div', { class: 'title' }, h('h1', {}, 'Search logs')),
      h('form', { class: 'filters', role: 'search', on: { submit } },
        h('input', { type: 'search', name: 'grep', class: 'wide', 'aria-label': 'Text', placeholder: 'Text', value: query.get('grep') ?? '', autofocus: true }),
        h('input', { type: 'search', name: 'name', 'aria-label': 'Pipeline', placeholder: 'Pipeline', value: query.get('name') ?? '' }),
        h('select', { name: 'state', 'aria-label': 'Run state' }, ['', 'failed', 'succeeded', 'running', 'cancelled'].map((state) =>
          h('option', { value: state, selected: (query.get('state') ?? '') === state }, state || 'any state'))),
        h('label', { class: 'check' }, h('input', { type: 'checkbox', name: 'regex', value: '1', checked: query.get('regex') === '1' }), 'regular expression'),
        h('label', { class: 'check' }, h('input', { type: 'checkbox', name: 'case', value: '1', checked: query.get('case') === '1' }), 'match case'),
        h('button', { class: 'main' }, 'Search'),
        isGoing && h('button', { type: 'button', on: { click: () => { request.abort(); isGoing = false; frame.draw() } } }, 'Stop')),
      query.get('grep') && h('p', { role: 'status', class: 'quiet' }, said(hits.length, searched, next, { isGoing, isEnded })),
      !query.get('grep') && empty(null, h('p', {}, 'Search the logs of all runs, for example for an error message. The newest runs are searched first.')),
      unread.map((one) => h('p', { class: 'reason' }, [nameOf(one), ' could not be searched: ', h('bdi', {}, plain(one.text))])),
      h('ol', { class: 'hits' }, groups(hits).map((some) => group(some, marked()))),
      next && !isGoing && h('button', { on: { click: () => search(next) } }, 'Search older runs'),
    ],
  }
}

function said(count, runs, next, { isGoing, isEnded }) {
  const found = `${count} ${count === 1 ? 'line' : 'lines'} in ${runs} ${runs === 1 ? 'run' : 'runs'}`
  if (isGoing) return `${found} so far …`
  if (!isEnded) return `${found}. The search stopped early, so there may be more matches.`
  return next ? `${found}. Older runs have not been searched yet.` : `${found}. Search complete.`
}

function groups(hits) {
  const found = new Map()
  for (const hit of hits) found.set(hit.run, [...(found.get(hit.run) ?? []), hit])
  return [...found.values()]
}

const group = (hits, look) => h('li', { key: hits[0].run, class: 'sheet' },
  h('h2', {}, link(address(['runs', hits[0].run]), nameOf(hits[0]))),
  hits.map((hit) => h('a', { key: `${hit.task} ${hit.step} ${hit.stream} ${hit.line}`, class: 'hit', href: lineAddress(hit) },
    h('span', { class: 'quiet' }, time(hit.at), ' ', h('bdi', {}, hit.task)), h('code', {}, textView(parse(hit.text), look)))))

// Its lines are numbered among those that the run itself printed, of all that were searched.
const lineAddress = (hit) => address(['runs', hit.run, 'log'], { kept: 0 }, `L${hit.line + 1}`)
