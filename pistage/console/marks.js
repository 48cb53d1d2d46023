// Text of people and programs beside ours. Letters and marks for writing from right to left can turn what stands behind
// them on the same line, so each piece of such text is kept apart.

const MARKS = /[\u202a-\u202e\u2066-\u2069]/g
const HAS_MARK = /[\u202a-\u202e\u2066-\u2069]/
const TURNS = /[\u0590-\u08ff\u200e\u200f\u202a-\u202e\u2066-\u2069\ufb1d-\ufdff\ufe70-\ufefc\u{10800}-\u{10fff}\u{1e800}-\u{1efff}]/u
const APART = '\u2068'
const [END_APART, END] = ['\u2069', '\u202c'] // the first one also ends what began behind its mark

// A text with an end for each mark that turns text, and without ends of nothing: in a browser, marks without an end reach
// beyond the element in which they stand.
export const closed = (text) => (HAS_MARK.test(text) ? text.split('\n').map(closedLine).join('\n') : text)

function closedLine(line) {
  const open = []
  const kept = line.replace(MARKS, (mark) => {
    if (mark !== END_APART && mark !== END) {
      open.push(mark < '\u2066' ? END : END_APART)
      return mark
    }
    const at = mark === END ? open.length - 1 : open.lastIndexOf(END_APART)
    if (open[at] !== mark) return ''
    open.length = at
    return mark
  })
  return kept + open.reverse().join('')
}

export const canTurn = (text) => TURNS.test(text)

// The same for titles and labels, where no element keeps a text apart.
export const apart = (text) => (canTurn(text) ? `${APART}${closed(String(text))}${END_APART}` : String(text))

// For templates: inText`Cancel ${name}`.
export const inText = (texts, ...values) => String.raw({ raw: texts }, ...values.map(apart))
