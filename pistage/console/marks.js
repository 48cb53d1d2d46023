// Text of people and programs beside ours. Letters and marks for writing from right to left can turn what stands behind
// them on the same line, so each piece of such text is kept apart.

const MARKS = /[\u202a-\u202e\u2066-\u2069]/g
const HAS_MARK = /[\u202a-\u202e\u2066-\u2069]/
const TURNS = /[\u0590-\u08ff\u200e\u200f\u202a-\u202e\u2066-\u2069\ufb1d-\ufdff\ufe70-\ufefc\u{10800}-\u{10fff}\u{1e800}-\u{1efff}]/u
const APART = '\u2068'
const END_APART = '\u2069'

// Remove all bidirectional formatting controls except matched APART … END_APART pairs, which `apart` adds. Applied to
// every text node: the master inserts user input into messages, so isolating a whole message does not protect its words.
export const withoutControls = (text) => (HAS_MARK.test(text) ? text.split('\n').map(cleanLine).join('\n') : text)

function cleanLine(line) {
  const open = []
  const matched = new Set()
  for (const { 0: mark, index } of line.matchAll(MARKS)) {
    if (mark === APART) open.push(index)
    else if (mark === END_APART && open.length) matched.add(open.pop()).add(index)
  }
  return line.replace(MARKS, (mark, index) => (matched.has(index) ? mark : ''))
}

export const canTurn = (text) => TURNS.test(text)

// The same for titles and labels, where no element keeps a text apart.
export const apart = (text) => (canTurn(text) ? `${APART}${withoutControls(String(text))}${END_APART}` : String(text))

// For templates: inText`Cancel ${name}`.
export const inText = (texts, ...values) => String.raw({ raw: texts }, ...values.map(apart))
