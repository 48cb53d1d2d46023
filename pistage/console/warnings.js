// @ts-check
// The dialog for warnings about a change that has succeeded.

import { dialog } from './dialog.js'
import { h } from './dom.js'

/**
 * Show any warnings before calling `proceed`, because going to another page closes the dialog.
 * @param {string} title @param {string[] | undefined} warnings @param {() => void} proceed
 */
export function showWarnings(title, warnings, proceed) {
  if (!warnings?.length) return proceed()
  dialog.open(title, () => [
    h('ul', {}, warnings.map((one) => h('li', {}, h('bdi', {}, one)))),
    h('button', { class: 'main', on: { click: () => { dialog.close(); proceed() } } }, 'Continue'),
  ])
}
