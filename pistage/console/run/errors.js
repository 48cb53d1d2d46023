// @ts-check
// The errors of an invalid pipeline file, each with its position and hint.

import { h } from '../dom.js'
import { said } from '../said.js'

/** @typedef {{action: string?, line: number, column: number, message: string, hint: string?}} FileError As in the API. */

/** @param {FileError[]} errors @param {string} file The path or name of the run's own pipeline file. */
export function errorList(errors, file) {
  return h('section', { key: 'errors', class: 'callout is-failure file-errors', 'aria-labelledby': 'file-errors' },
    h('h2', { id: 'file-errors' }, 'The pipeline file is invalid'),
    h('ul', {}, errors.map(({ action, line, column, message, hint }) => h('li', {},
      (line > 0 || action) && h('code', {}, h('bdi', {}, [action ?? file, line, column].filter(Boolean).join(':'))),
      h('p', {}, h('bdi', {}, said(message))),
      hint && h('p', { class: 'quiet' }, h('bdi', {}, said(hint)))))))
}
