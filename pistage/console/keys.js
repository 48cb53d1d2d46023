// Keys: those of the page that is open, then those of the frame. `?` lists them. One with a `need` is only for who has that.

import { may } from './access.js'
import { h } from './dom.js'
import { dialog } from './dialog.js'

const SEQUENCE_MS = 900
let pageKeys = () => ({})
let frameKeys = () => ({})
let begun = ''
let timer = 0

export function onKey(ofPage, ofFrame) {
  pageKeys = () => allowed(ofPage())
  frameKeys = () => allowed(ofFrame)
  addEventListener('keydown', handle)
}

const allowed = (keys) => Object.fromEntries(Object.entries(keys).filter(([, { need = 'anybody' }]) => may(need)))

const isTyping = (target) => target.isContentEditable || /^(input|textarea|select)$/.test(target.localName)

function handle(event) {
  if (event.defaultPrevented || event.isComposing || event.altKey) return
  const control = event.ctrlKey || event.metaKey
  if (control ? event.key !== 'k' : isTyping(event.target) || document.querySelector('dialog[open]')) return
  const key = control ? `Control+${event.key}` : event.key
  const known = { ...frameKeys(), ...pageKeys() }
  const found = known[`${begun}${key}`] ?? known[key]
  begun = ''
  clearTimeout(timer)
  if (found) {
    event.preventDefault()
    found.run(event)
  } else if (Object.keys(known).some((name) => name.startsWith(`${key} `))) {
    begun = `${key} `
    timer = setTimeout(() => { begun = '' }, SEQUENCE_MS)
  }
}

export function keyList() {
  const rows = (keys) => Object.entries(keys).map(([key, { does }]) => h('tr', {}, h('td', {}, h('kbd', {}, key)), h('td', {}, does)))
  dialog.open('Keyboard shortcuts', () => h('table', { class: 'keys' }, h('tbody', {}, rows(pageKeys()), rows(frameKeys()))))
}
