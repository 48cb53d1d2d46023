// An editor for definitions: line numbers, findings at their lines, and a Tab that indents without keeping anybody in.

import { h } from './dom.js'
import { apart, canTurn } from './marks.js'
import { plain as plainly, said } from './said.js'
import { tokensOf } from './syntax.js'

const INDENT = '  '
const [COLOURED_LINES_MAX, COLOURED_CHARS_MAX] = [1000, 100_000] // the text is drawn anew at each key
const written = new WeakSet() // editors whose text has changed since they were drawn
const typing = new WeakSet() // editors in which somebody writes: there, Tab indents; Escape ends it

// `change(text)` makes it writable. `findings` are those of the API. The text area is transparent. The text below it has
// the same letters in the same places, with their colours, and the notes behind them.
/** @param {{id: string, name?: string, label: string, text: string, findings?: any[], change?: ((text: string) => void)?}} settings */
export function editor({ id, name = '', label, text, findings = [], change = null }) {
  const notes = notesOf(findings)
  const lines = text.split(/\r\n?|\n/) // as a text area does
  const isColoured = lines.length <= COLOURED_LINES_MAX && text.length <= COLOURED_CHARS_MAX && !canTurn(text)
  return h('div', { class: ['editor', isColoured && 'is-coloured'], key: id }, h('div', { class: 'lines' },
    h('pre', { class: 'numbers', 'aria-hidden': 'true' }, numbers(lines.length, notes)),
    h('div', { class: 'text' },
      h('pre', { class: 'below', 'aria-hidden': 'true' }, isColoured ? coloured(lines, notes) : below(lines, notes)),
      h('textarea', {
        id, name: name || null, 'aria-label': label, value: text, readonly: !change, spellcheck: 'false', autocapitalize: 'off', wrap: 'off',
        autocomplete: 'off', 'aria-invalid': findings.some(isError), 'aria-describedby': change && `${id}-about`, update: showCursor,
        on: {
          input: ({ target }) => { typing.add(target); written.add(target); change?.(target.value) },
          pointerdown: ({ target }) => { if (change) typing.add(target) },
          blur: ({ target }) => typing.delete(target),
          keydown: (event) => { if (change) keydown(event) },
        },
      }))))
}

export const editorHint = (id) => h('p', { id: `${id}-about`, class: 'hint' },
  'While you type, ', h('kbd', {}, 'Tab'), ' indents. Press ', h('kbd', {}, 'Esc'), ' first to move to the next field.')

const isError = (finding) => finding.severity === 'error'

// The findings of each line in one note, the worst first.
function notesOf(findings) {
  const notes = new Map()
  for (const finding of [...findings].sort((one, other) => isError(other) - isError(one))) {
    if (!finding.line) continue
    const known = notes.get(finding.line)
    if (known) known.more += 1
    else notes.set(finding.line, { isError: isError(finding), message: plainly(finding.message), more: 0 })
  }
  return new Map([...notes].sort(([one], [other]) => one - other))
}

const classOf = (note) => (note.isError ? 'is-failed' : 'is-waiting')

function numbers(count, notes) {
  const found = []
  let from = 1
  const plain = (to) => { if (to > from) found.push(Array.from({ length: to - from }, (_, at) => `${from + at}\n`).join('')) }
  for (const [line, note] of notes) {
    if (line > count) break
    plain(line)
    found.push(h('span', { class: ['marked', classOf(note)] }, `${line}\n`))
    from = line + 1
  }
  plain(count + 1)
  return found
}

const noteView = (note) => h('span', { class: ['note', classOf(note)] },
  `${note.isError ? '✗' : '!'} ${apart(note.message)}${note.more ? ` (and ${note.more} more)` : ''}`)

const coloured = (lines, notes) => tokensOf(lines).map((tokens, at) => h('span', {},
  tokens.map(({ text, kind }) => text !== '' && (kind ? h('span', { class: `as-${kind}` }, text) : text)), notes.has(at + 1) && noteView(notes.get(at + 1)), '\n'))

// Only to place the notes: the text area shows the letters itself.
function below(lines, notes) {
  const found = []
  let from = 0
  for (const [line, note] of notes) {
    if (line > lines.length) break
    // Apart, or marks for right-to-left text in the line would turn the note, too.
    found.push(lines.slice(from, line - 1).map((one) => `${one}\n`).join(''), h('bdi', { dir: 'ltr' }, lines[line - 1]))
    found.push(noteView(note), '\n')
    from = line
  }
  return [...found, `${lines.slice(from).join('\n')}\n`]
}

function keydown(event) {
  const { target, key } = event
  if (event.isComposing || event.ctrlKey || event.metaKey || event.altKey) return
  const selected = target.value.slice(target.selectionStart, target.selectionEnd)
  if (key === 'Escape') typing.delete(target)
  else if (key === 'Enter' && !event.shiftKey) {
    event.preventDefault()
    const line = target.value.slice(target.value.lastIndexOf('\n', target.selectionStart - 1) + 1, target.selectionStart)
    insert(target, `\n${line.match(/^ */)[0]}`)
  } else if (key === 'Tab' && selected.includes('\n') && typing.has(target)) {
    event.preventDefault()
    indentLines(target, event.shiftKey)
  } else if (key === 'Tab' && !event.shiftKey && typing.has(target)) {
    event.preventDefault()
    insert(target, INDENT)
  }
}

function indentLines(target, isBack) {
  const start = target.value.lastIndexOf('\n', target.selectionStart - 1) + 1
  const text = target.value.slice(start, target.selectionEnd)
  const made = isBack ? text.replace(/^ {1,2}/gm, '') : text.replace(/^(?=.)/gm, INDENT)
  target.setSelectionRange(start, target.selectionEnd)
  insert(target, made)
  target.setSelectionRange(start, start + made.length)
}

// Typed text can be undone; text that a script sets cannot.
function insert(target, text) {
  if (text && document.execCommand('insertText', false, text)) return
  target.setRangeText(text, target.selectionStart, target.selectionEnd, 'end')
  target.dispatchEvent(new Event('input', { bubbles: true }))
}

// The browser shows the cursor before there is room for new lines.
function showCursor(area) {
  if (!written.delete(area)) return
  const frame = area.closest('.editor')
  const height = area.scrollHeight / area.value.split('\n').length
  const line = area.value.slice(0, area.selectionEnd).split('\n').length
  if (line * height > frame.scrollTop + frame.clientHeight - height) frame.scrollTop = (line + 1) * height - frame.clientHeight + height
}

// Put the cursor of an editor at a line, and show that.
export function showLine(id, line, column = 1) {
  const area = document.getElementById(id)
  const lines = area.value.split('\n')
  const offset = lines.slice(0, line - 1).reduce((sum, one) => sum + one.length + 1, 0)
  const at = Math.min(offset + column - 1, area.value.length)
  area.focus({ preventScroll: true })
  area.setSelectionRange(at, at)
  const frame = area.closest('.editor')
  frame.scrollTo({ top: (area.scrollHeight / lines.length) * line - frame.clientHeight / 2, left: 0 })
  frame.scrollIntoView({ block: 'nearest' })
}

// Every finding with its hint; those with a place in the editor `id`, if there is one, lead there.
export function findingList(findings, id) {
  if (!findings.length) return null
  return h('ul', { class: 'findings' }, findings.map((one) => h('li', {},
    h('span', { class: isError(one) ? 'is-failed' : 'is-waiting' }, isError(one) ? '✗ error' : '! warning'), ' ',
    one.line && id ? h('button', { type: 'button', class: 'as-link', on: { click: () => showLine(id, one.line, one.column ?? 1) } }, `line ${one.line}`) : null,
    ' ', h('bdi', {}, said(one.message)), one.hint && h('span', { class: 'hint' }, ' – ', said(one.hint)))))
}
