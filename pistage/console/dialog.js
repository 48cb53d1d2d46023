// One dialog at a time, over everything else. The browser keeps the focus in it and gives it back.

import { h } from './dom.js'

let shown = null
const listeners = new Set()
const changed = () => listeners.forEach((listener) => listener())

export const dialog = {
  onChange: (listener) => listeners.add(listener),
  // `view()` is what stands in it.
  open(title, view, { isWide = false } = {}) {
    shown = { title, view, isWide }
    changed()
  },
  close() {
    if (shown === null) return
    shown = null
    changed()
  },
  isOpen: () => shown !== null,
  view: (...more) => h('dialog', {
    key: 'dialog', class: [shown.isWide && 'is-wide'], 'aria-label': shown.title,
    update: (element) => { if (!element.open) element.showModal() },
    on: { close: dialog.close, click: (event) => { if (event.target.localName === 'dialog') dialog.close() } },
  }, h('div', { class: 'sheet' },
    h('h2', {}, shown.title), shown.view(),
    // Last, so that the dialog begins with what it is about.
    h('button', { class: 'plain close', 'aria-label': 'Close', on: { click: dialog.close } }, '×')), more),
}

// Ask before something that cannot be taken back.
export function confirm(title, text, does, run) {
  dialog.open(title, () => [
    h('p', {}, text),
    h('p', { class: 'actions' },
      h('button', { class: 'danger', on: { click: () => { dialog.close(); run() } } }, does),
      h('button', { autofocus: true, on: { click: dialog.close } }, 'Go back')),
  ])
}
