// What stands in a box of the graph, and how large it is: a task, or a fold with its counts and what failed in it.

import { isHit } from '../run/reuse.js'
import { hasFailed, isOver } from '../states.js'

export const ROW = 28
export const HEAD = 48
const HEAD_MIN = 190 // so that its counts are read
const PAD = 4
const [WIDTH_MIN, WIDTH_MAX] = [72, 180]
export const SIZE = 13 // of a name
const CHARACTER_MIN = 7.2 // on average: names are bold once they fail, and larger when seen from afar
const LONGER = 1.25 // than most: such a name still gets its room
const BESIDE = 42 // the icon
const TIME = 44
const MANY = 60 // tasks: in a larger graph names need the room of the times
const LONG = 6 // a longer chain is shown by its counts until it is opened
const FAILED_MAX = 3 // shown in a closed fold
const SHAPE = 1.7 // of an open fold: its width for its height

// How many of the tasks are in which state.
export function countsOf(tasks) {
  const counts = { all: tasks.length, succeeded: 0, failed: 0, running: 0, waiting: 0, skipped: 0, reused: tasks.filter(isHit).length }
  for (const { state } of tasks) {
    if (hasFailed(state)) counts.failed += 1
    else if (state === 'succeeded' || state === 'running') counts[state] += 1
    else counts[isOver(state) ? 'skipped' : 'waiting'] += 1
  }
  return counts
}

// "487/500, 3 failed": what succeeded of all, and what needs attention.
export function summary({ all, succeeded, failed, running, skipped, reused }) {
  const more = [[failed, 'failed'], [running, 'running'], [skipped, 'not run'], [reused, 'reused']].filter(([count]) => count)
  return [`${succeeded}/${all}`, ...more.map(([count, word]) => `${count} ${word}`)].join(', ')
}

// The one state that stands for all: a failure wins, then what goes on.
function stateOf({ all, succeeded, failed, running, waiting }) {
  if (failed) return 'failed'
  if (running || (waiting && succeeded)) return 'running'
  if (waiting) return 'pending'
  return succeeded === all ? 'succeeded' : 'skipped'
}

// A call has a state of its own, which allows for skipped tasks and those that may fail.
export const stateOfBox = (box, tasks) => (box.kind === 'call' ? tasks[box.matrices[0]].state : stateOf(countsOf(box.tasks.map((at) => tasks[at]))))

const rank = ({ state }) => (hasFailed(state) ? 0 : state === 'running' ? 1 : isOver(state) ? 3 : 2)

// A matrix or call of a few tasks shows them until it is closed.
export const beginsOpen = (box) => box.matrices.length > 0 && box.tasks.length <= LONG

export const hasTimes = (tasks) => tasks.length <= MANY

// How wide a task is drawn, in the whole graph: at least nine of ten names are seen in full if they are not very long.
export function widthFor(tasks) {
  const widths = tasks.map(({ name }) => Math.max(widthOf(name), CHARACTER_MIN * name.length)).sort((a, b) => a - b)
  const most = widths[Math.floor(widths.length * 0.9)]
  const wanted = BESIDE + (widths.findLast((width) => width <= most * LONGER) ?? 0)
  return Math.round(Math.min(WIDTH_MAX, Math.max(WIDTH_MIN, wanted)) + (hasTimes(tasks) ? TIME : 0))
}

// The box with `width`, `height`, whether it has a `head`, and `cells`: tasks with their places in it. `wide` is the width
// of a task, `chosen` the one that is shown even in a closed fold.
export function measure(box, tasks, { isOpen, wide, chosen }) {
  const isShort = box.kind === 'chain' && box.tasks.length <= LONG
  if (box.kind === 'task' || isShort) {
    const cells = box.tasks.map((task, at) => ({ task, x: 0, y: at * ROW, width: wide }))
    return { ...box, hasHead: false, isOpen: false, width: wide, height: cells.length * ROW, cells }
  }
  const shown = isOpen
    ? box.kind === 'chain' || (box.kind === 'call' && beginsOpen(box)) ? box.tasks : box.tasks.toSorted((a, b) => rank(tasks[a]) - rank(tasks[b]) || a - b)
    : noted(box, tasks, chosen)
  const columns = Math.max(1, Math.round(Math.sqrt((shown.length * ROW * SHAPE) / wide)))
  const rows = Math.ceil(shown.length / columns)
  const width = Math.max(wide, (HEAD_MIN - 2 * PAD) / columns)
  return {
    ...box,
    hasHead: true,
    isOpen,
    width: columns * width + 2 * PAD,
    height: HEAD + (shown.length ? rows * ROW + PAD : 0),
    cells: shown.map((task, at) => ({ task, x: PAD + Math.floor(at / rows) * width, y: HEAD + (at % rows) * ROW, width })),
  }
}

const characters = new Map() // their widths, each measured once: a graph has thousands of names
let ruler = null

function widthOf(name) {
  if (!ruler) {
    ruler = document.createElement('canvas').getContext('2d')
    ruler.font = `${SIZE}px ${getComputedStyle(document.body).fontFamily}`
  }
  let width = 0
  for (const one of name) {
    if (!characters.has(one)) characters.set(one, ruler.measureText(one).width)
    width += characters.get(one)
  }
  return width
}

function noted(box, tasks, chosen) {
  const failed = box.tasks.filter((at) => hasFailed(tasks[at].state)).slice(0, FAILED_MAX)
  return failed.includes(chosen) || !box.tasks.includes(chosen) ? failed : [...failed, chosen]
}
