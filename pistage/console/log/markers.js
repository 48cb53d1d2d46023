// @ts-check
// Parses the markers in a log line: GitHub's groups and annotations, and GitLab's sections.

import { parse } from './ansi.js'

/**
 * @typedef {object} Marker
 * @property {'start' | 'end' | 'problem'} kind A problem keeps the groups around it open.
 * @property {string} name A section's name. It is empty for a GitHub group.
 * @property {number} [ms] A section's timestamp.
 * @property {boolean} [isCollapsed] Whether the group asks to start folded.
 * @typedef {object} MarkedLine
 * @property {Marker[]} markers
 * @property {string} text The text to display, which may contain colors.
 * @property {string} [severity] Of an annotation.
 * @property {string} [label] An annotation's severity, file and title.
 */

/** An RE2 expression that, ignoring case, matches every line for which `parseMarkers` returns a marker. */
export const MARKER_PATTERN = String.raw`(^|\r)[ \t]*(::|##\[)(group|endgroup|error)|section_(start|end):\d`

const COMMAND = /^[ \t]*(?:::(group|endgroup|error|warning|notice)(?: (.*?))?::|##\[(group|endgroup|error|warning|notice)\])/i
const LATER_ERROR = /\r[ \t]*::error[ :]/i // agents also accept an annotation after a progress bar
const SECTION = /section_(start|end):(\d{1,12}):([\w.-]{1,200})(?:\[([^\]\r]{0,200})\])?\r/g

/** Return null for an ordinary line. @param {string} line @returns {MarkedLine?} */
export function parseMarkers(line) {
  const found = COMMAND.exec(line)
  if (!found) {
    const marked = line.includes('section_') ? parseSections(line) : null
    if (!LATER_ERROR.test(line)) return marked
    return { markers: [{ kind: 'problem', name: '' }, ...(marked?.markers ?? [])], text: marked?.text ?? line, severity: 'error' }
  }
  const [command, text] = [(found[1] ?? found[3]).toLowerCase(), decoded(line.slice(found[0].length))]
  if (command === 'group') return { markers: [{ kind: 'start', name: '', isCollapsed: true }], text: isBlank(text) ? 'Group' : text }
  if (command === 'endgroup') return { markers: [{ kind: 'end', name: '' }], text }
  return { markers: command === 'error' ? [{ kind: 'problem', name: '' }] : [], text, severity: command, label: labelOf(command, found[2] ?? '') }
}

/** @param {string} text */
export const isBlank = (text) => parse(text).every((/** @type {{text: string}} */ part) => !part.text.trim())

/** One line can end a section and start the next. @param {string} line @returns {MarkedLine?} */
function parseSections(line) {
  /** @type {Marker[]} */
  const markers = []
  const texts = []
  let at = 0
  for (const { 0: whole, 1: kind, 2: seconds, 3: name, 4: options = '', index } of line.matchAll(SECTION)) {
    const isCollapsed = options.split(',').some((option) => option.trim() === 'collapsed=true')
    markers.push({ kind: kind === 'start' ? 'start' : 'end', name, ms: Number(seconds) * 1000, isCollapsed })
    texts.push(line.slice(at, index))
    at = index + whole.length
  }
  if (!markers.length) return null
  const text = [...texts, line.slice(at)].filter((one) => !isBlank(one)).join(' ')
  return { markers, text: text || (markers.find(({ kind }) => kind === 'start')?.name ?? '') }
}

/** @param {string} severity @param {string} properties */
function labelOf(severity, properties) {
  const pairs = properties.split(',').map((pair) => pair.trim().split('='))
  const values = new Map(pairs.map(([name, ...value]) => [name.toLowerCase(), decoded(value.join('='), /%(25|0A|0D|3A|2C)/g)]))
  const place = values.get('file') && [values.get('file'), values.get('line')].filter(Boolean).join(':')
  return [severity[0].toUpperCase() + severity.slice(1), place, values.get('title')].filter(Boolean).map((part) => `${part}: `).join('')
}

/** @param {string} text */
const decoded = (text, escapes = /%(25|0A|0D)/g) => text.replace(escapes, (escape) => decodeURIComponent(escape))
