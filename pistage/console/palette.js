// Ctrl-K: type a few letters to go to a page, a run or an action.

import { may, mayStart } from './access.js'
import { get } from './api.js'
import { dialog } from './dialog.js'
import { h } from './dom.js'
import { places } from './navigation.js'
import { address, go } from './router.js'
import { nameOf } from './run/name.js'
import { stateMark } from './states.js'

const SHOWN = 12

export function openPalette(frame) {
  let typed = ''
  let chosen = 0
  let found = []
  let things = places().map(([path, name]) => ({ name, kind: 'page', to: address(path) }))

  const update = () => {
    const words = typed.toLowerCase().split(/\s+/).filter(Boolean)
    found = things.filter(({ name, kind }) => words.every((word) => `${name} ${kind}`.toLowerCase().includes(word))).slice(0, SHOWN)
    chosen = Math.min(chosen, Math.max(0, found.length - 1))
    frame.draw()
  }
  const open = (one) => { dialog.close(); go(one.to) }
  const keydown = (event) => {
    if (event.key === 'Enter' && found[chosen]) open(found[chosen])
    else if (event.key === 'Escape') dialog.close() // the browser would only clear the field
    else if (event.key === 'ArrowDown') chosen = Math.min(chosen + 1, found.length - 1)
    else if (event.key === 'ArrowUp') chosen = Math.max(chosen - 1, 0)
    else return
    event.preventDefault()
    frame.draw()
  }
  dialog.open('Go to', () => [
    h('input', {
      type: 'search', 'aria-label': 'Page, run or action', autofocus: true, role: 'combobox', 'aria-expanded': true,
      'aria-controls': 'found', 'aria-activedescendant': found.length ? `found-${chosen}` : null, value: typed,
      on: { input: ({ target }) => { typed = target.value; chosen = 0; update() }, keydown },
    }),
    h('ul', { id: 'found', role: 'listbox', 'aria-label': 'Results', class: 'found' }, found.map((one, at) => h('li', {
      id: `found-${at}`, role: 'option', 'aria-selected': at === chosen, on: { click: () => open(one) },
    }, h('span', {}, one.view ?? h('bdi', {}, one.name)), one.state ? stateMark(one.state) : h('span', { class: 'quiet' }, one.kind)))),
  ])
  update()
  const none = { items: [] }
  Promise.all([may('visitor') ? get('/runs', { limit: 100 }) : none, may('runner') ? get('/actions') : none]).then(([runs, actions]) => {
    things = things.concat(
      runs.items.map((run) => ({ name: `${run.name}#${run.number}`, view: nameOf(run), kind: 'run', state: run.state, to: address(['runs', run.id]) })),
      actions.items.filter(mayStart).map(({ name }) => ({ name, kind: 'start', to: address('start', { action: name }) })))
    update()
  }).catch(frame.fail)
}
