// @ts-check
// Shows a secret that the API returns only once, with a copy button. The secret is gone when its dialog closes.

import { h } from './dom.js'

/** @param {string} text @param {import('./listed.js').Frame} frame */
export function once(text, frame) {
  const copy = () => {
    const shown = document.querySelector('.once')
    if (shown) getSelection()?.selectAllChildren(shown)
    frame.say(document.execCommand('copy') ? 'Copied' : 'Press Ctrl-C to copy') // the Clipboard API requires TLS
  }
  return [
    h('code', { class: 'once', tabindex: 0 }, text),
    h('p', { class: 'actions' }, h('button', { class: 'main', autofocus: true, on: { click: copy } }, 'Copy')),
  ]
}
