// The search of a log: what is looked for, how many lines have it, and the way through them.

import { h } from '../dom.js'
import { goWith } from '../router.js'
import { finder, firstAbove, searchLines } from './search.js'

const NUMBER = new Intl.NumberFormat('en')

export function searchBar(frame, { run, selection, log, place, show }) {
  let search = null
  let asked = null // what `search` looks for, as the address has it
  let at = null // the line of the hit that was last shown
  let isWaited = 0 // for the next hit, or the one before
  let input = null
  let typed = null // and not searched for yet

  const wanted = () => {
    const { query } = place()
    const text = query.get('grep')
    return text ? { text, isRegex: query.has('regex'), hasCase: query.has('case') } : null
  }
  const changed = () => {
    if (isWaited) walk(isWaited)
    frame.draw()
  }

  // Search for what the address says, in the log that is shown now.
  function begin() {
    const next = wanted()
    const key = JSON.stringify([next, selection()])
    if (key !== asked) {
      search?.stop()
      asked = key
      typed = null
      at = null
      isWaited = next && !place().hash ? 1 : 0
      search = next && searchLines(run, selection(), next, changed)
    }
    log()?.highlight(next ? finder(next) : () => [])
  }

  async function walk(by) {
    if (!search || !log()) return
    const mine = search
    const { seen, range } = log().state
    const from = at ?? range?.first ?? (by > 0 ? seen.first - 1 : seen.last + 1)
    isWaited = 0
    try {
      const line = await mine.beside(from, by)
      if (mine !== search || mine.problem) return
      if (line === undefined) isWaited = by
      else if (line !== null) {
        at = line
        show(line)
      } else if (search.isStopped) frame.say('The search was stopped here')
      else frame.say(search.count ? (by > 0 ? 'No later match' : 'No earlier match') : 'No matches')
    } catch (error) {
      frame.fail(error)
    }
  }

  function countText() {
    const { hits, count, part, isDone, isStopped, problem } = search
    if (problem) return problem.message
    const place = at === null ? 0 : firstAbove(hits, at)
    const found = `${place && hits[place - 1] === at ? `${NUMBER.format(place)} of ` : ''}${NUMBER.format(count)} ${count === 1 ? 'line' : 'lines'}`
    return isStopped ? `${found}, stopped at ${Math.floor(part * 100)} %` : isDone ? found : `${found} so far, ${Math.floor(part * 100)} %`
  }

  const submit = (event) => {
    event.preventDefault()
    const text = input.value
    if (text === (place().query.get('grep') ?? '') && search) walk(1)
    else goWith({ grep: text }, { hash: '' })
    if (text) log()?.focus() // there the keys walk on
  }
  const toggle = (name, label, title) => h('button', {
    type: 'button', title, 'aria-label': title, 'aria-pressed': place().query.has(name),
    on: { click: () => goWith({ [name]: place().query.has(name) ? null : 1 }, { hash: '' }) },
  }, label)

  return {
    begin,
    walk,
    close: () => search?.stop(),
    view: () => h('form', { class: 'log-search', role: 'search', on: { submit } },
      h('input', { type: 'search', placeholder: 'Search', 'aria-label': 'Search this log',
        value: typed ?? place().query.get('grep') ?? '', update: (element) => { input = element }, on: { input: () => { typed = input.value } } }),
      h('div', { role: 'group', 'aria-label': 'Search options' }, toggle('case', 'Aa', 'Match case'), toggle('regex', '.*', 'Regular expression')),
      search && [
        h('span', { class: 'count', role: search.isDone ? 'status' : null }, countText()),
        h('button', { type: 'button', 'aria-label': 'Previous match', disabled: !search.count, on: { click: () => walk(-1) } }, '↑'),
        h('button', { type: 'button', 'aria-label': 'Next match', disabled: !search.count, on: { click: () => walk(1) } }, '↓'),
        !search.isDone && h('button', { type: 'button', on: { click: search.stop } }, 'Stop'),
      ]),
  }
}
