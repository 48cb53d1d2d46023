// Copies exactly the text of lines: what is selected, drawn or not, or a range of them.

import { entriesOf } from './entries.js'
import { plainOf } from './rows.js'

const LINES_MAX = 100_000

// Where a selection begins or ends, as a line and a character of it.
function pointOf(node, offset, body) {
  const element = node.nodeType === Node.ELEMENT_NODE ? node : node.parentElement
  let row = element.closest('[data-line]')
  if (!row) { // between rows
    row = body.contains(element) && [...element.childNodes].slice(offset).find((one) => one.dataset?.line !== undefined)
    return row ? { line: Number(row.dataset.line), at: Number(row.dataset.at) } : null
  }
  const before = document.createRange()
  before.selectNodeContents(row.querySelector('.text'))
  const end = before.cloneRange()
  end.setStart(before.startContainer, before.startOffset)
  const side = before.comparePoint(node, offset)
  if (side === 0) end.setEnd(node, offset)
  return { line: Number(row.dataset.line), at: Number(row.dataset.at) + (side < 0 ? 0 : end.toString().length) }
}

// `read(first, count)` gives the API's lines, `get(line)` the entry of one that is loaded.
export function copying(body, { get, read, frame }) {
  let prepared = null // a text that had to be fetched first

  const join = (entries, from, to) => {
    const texts = entries.map((entry) => entry.rows.filter(({ gap }) => gap === undefined).map(plainOf).join('\n'))
    if (to) texts[texts.length - 1] = texts.at(-1).slice(0, to.at)
    if (from) texts[0] = texts[0].slice(from.at)
    return texts.join('\n')
  }

  function copy(event) {
    if (prepared !== null) {
      event.clipboardData.setData('text/plain', prepared)
      event.preventDefault()
      prepared = null
      return
    }
    const selection = getSelection()
    const range = selection.rangeCount ? selection.getRangeAt(0) : null
    if (!range || range.collapsed || !body.contains(range.startContainer) || !body.contains(range.endContainer)) return
    const from = pointOf(range.startContainer, range.startOffset, body)
    const to = pointOf(range.endContainer, range.endOffset, body)
    if (!from || !to) return
    event.preventDefault()
    const entries = []
    for (let line = from.line; line <= to.line && get(line); line += 1) entries.push(get(line))
    if (entries.length === to.line - from.line + 1) event.clipboardData.setData('text/plain', join(entries, from, to))
    else copyLines(from.line, to.line, from, to)
  }

  // Both ends are copied too. Browsers let a page copy for some seconds after a key or a click.
  async function copyLines(first, last, from = null, to = null) {
    const count = last - first + 1
    if (count > LINES_MAX) {
      frame.say(`Cannot copy ${count} lines. Download the log instead.`)
      return
    }
    try {
      const entries = []
      for await (const entry of entriesOf(read(first, count + 8), first)) if (entry.line <= last) entries.push(entry)
      if (entries.at(-1)?.line !== last || entries.some(({ rows }) => rows.some(({ isTooLong }) => isTooLong))) {
        frame.say('A line is too long to copy. Download the log instead.')
        return
      }
      prepared = join(entries, from, to)
      if (document.execCommand('copy') && prepared === null) frame.say(count === 1 ? '1 line copied' : `${count} lines copied`)
      else frame.say('The lines are loaded. Copy them again.')
    } catch (error) {
      frame.fail(error)
    }
  }

  document.addEventListener('copy', copy)
  return { copyLines, close: () => document.removeEventListener('copy', copy) }
}
