// @ts-check
// A secret that only one answer has, ready to be copied. It stands in a dialog, and is gone when that is closed.

import { h } from './dom.js'

/** @param {string} text @param {import('./listed.js').Frame} frame */
export function once(text, frame) {
  const copy = () => {
    const shown = document.querySelector('.once')
    if (shown) getSelection()?.selectAllChildren(shown)
    frame.say(document.execCommand('copy') ? 'Copied' : 'Press Ctrl-C to copy') // the clipboard's API needs TLS
  }
  return [
    h('code', { class: 'once', tabindex: 0 }, text),
    h('p', { class: 'actions' }, h('button', { class: 'main', autofocus: true, on: { click: copy } }, 'Copy')),
  ]
}
