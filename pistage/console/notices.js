// Messages of the page: what was done, and what went wrong with what to do about it.

import { h } from './dom.js'
import { said as shown } from './said.js'

const SHOWN_MS = 5000

let said = ''
let error = null
let timer = 0
const listeners = new Set()
const changed = () => listeners.forEach((listener) => listener())

export const notices = {
  onChange: (listener) => listeners.add(listener),
  say(text) {
    said = text
    clearTimeout(timer)
    timer = setTimeout(() => { said = ''; changed() }, SHOWN_MS)
    changed()
  },
  fail(problem) {
    error = problem
    console.error(problem)
    changed()
  },
  forget() { error = null },
  withdraw(problem) {
    if (error === problem) error = null
    changed()
  },
  view: () => h('div', { class: 'notices' },
    h('p', { role: 'status', class: ['notice', !said && 'is-empty'] }, said),
    h('div', { role: 'alert' }, error && errorView(error, () => { error = null; changed() }))),
}

// Few errors have a remedy, so its module is loaded on first use.
let remedyView = (_, hint) => {
  import('./remedies.js').then((loaded) => { remedyView = loaded.remedyView; changed() }, console.error)
  return shown(hint)
}

// An error as the API explains it, with every finding.
export function errorView(problem, close) {
  return h('div', { class: 'notice is-error' },
    h('div', {}, (problem.findings?.length ? problem.findings : [problem]).map(({ message, hint, remedy }) =>
      [h('p', {}, shown(message)), hint && h('p', { class: 'hint' }, remedy ? remedyView(remedy, hint) : shown(hint))])),
    close && h('button', { class: 'plain', 'aria-label': 'Close', on: { click: close } }, '×'))
}
