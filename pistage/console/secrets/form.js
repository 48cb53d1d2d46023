// @ts-check
// The dialog that adds a value of a secret, or changes one. Adding never replaces.

import { may } from '../access.js'
import { send } from '../api.js'
import { create } from '../create.js'
import { dialog } from '../dialog.js'
import { h } from '../dom.js'
import { inText } from '../marks.js'
import { restrictions } from './restrictions.js'
import { secretPath, selectorOf, titleOf } from './values.js'

/** @typedef {import('./values.js').Secret} Secret */

const MASKED_CHARS = 8 // shorter values are not masked in logs

/**
 * @param {import('./values.js').Page} page
 * @param {Secret | null} before Null for a new value.
 * @param {import('./restrictions.js').Lists & {name?: string}} suggested What a remedy fills in.
 */
export function editSecret({ frame, change }, before, suggested = {}) {
  const where = restrictions(frame, { before, suggested, isLogin: false })
  const mayKeepValue = before !== null && may('admin')

  /** @param {{preventDefault: () => void, target: {elements: Record<string, HTMLInputElement>}}} event */
  function submit(event) {
    event.preventDefault()
    const fields = event.target.elements
    const value = withoutLineEnd(fields.value.value)
    const body = { ...where.changes(fields), ...(value && { value }) }
    const request = before
      ? send('PUT', secretPath(before.name), body, selectorOf(before))
      : create(secretPath(fields.secretName.value.trim()), body)
    change(request, (saved) => savedText(saved, value))
  }

  dialog.open(before ? inText`Edit ${titleOf(before)}` : 'Add a secret', () => h('form', { class: 'fields', autocomplete: 'off', on: { submit } },
    h('label', { key: 'name' }, 'Name',
      h('input', { name: 'secretName', required: true, value: before?.name ?? suggested.name, readonly: before !== null, spellcheck: 'false' })),
    h('label', { key: 'value' }, 'Value', h('textarea', {
      name: 'value', class: 'unread', rows: 2, required: !mayKeepValue, autocomplete: 'off', autocapitalize: 'off', spellcheck: 'false',
      placeholder: mayKeepValue ? 'leave empty to keep the current value' : null,
    })),
    where.view(),
    h('button', { key: 'save', class: 'main' }, 'Save')))
}

/**
 * Remove the line end that was copied with a single line. A value of several lines, such as a key, keeps all.
 * @param {string} text
 */
export const withoutLineEnd = (text) => (text.indexOf('\n') === text.length - 1 ? text.slice(0, -1) : text)

/** @param {Secret} saved @param {string} value */
export function savedText(saved, value) {
  const sentences = [inText`Saved ${titleOf(saved)}`]
  if (saved.reach === 'no_repository') sentences.push('No repository gets it until an admin chooses one')
  if (value && value.trim().length < MASKED_CHARS) sentences.push(`The value is shorter than ${MASKED_CHARS} characters, so it is not masked in logs`)
  return sentences.join('. ')
}
