// The graph as it is drawn: boxes with their places, and the lines between them. It changes with folds, not with states.

import { beginsOpen, measure, SIZE, widthFor } from './boxes.js'
import { layout } from './layout.js'

const FULL = 0.68 // the smallest scale with everything in its usual size
const READABLE = 0.36 // a smaller one has no room for names
const NAME_PX = 9.5 // on the screen, at least
const TURNED_MAX = 600 // boxes; a larger graph is laid out once

// `folded` as of `fold`, `toggled` ids of the boxes that were opened or closed, `chosen` a task. `room` is what can be seen at once: the graph runs to the side that fits it.
export function sceneOf(folded, tasks, { toggled, chosen, room }) {
  const wide = widthFor(tasks)
  const boxes = folded.boxes.map((box) => measure(box, tasks, { isOpen: toggled.has(box.id) !== beginsOpen(box), wide, chosen }))
  const isNarrow = room.width < 600
  let placed = { isDown: isNarrow, ...layout(boxes, folded.edges, { isDown: isNarrow }) }
  if (fitting(placed, room) < READABLE && boxes.length <= TURNED_MAX && !isNarrow) {
    const turned = { isDown: true, ...layout(boxes, folded.edges, { isDown: true }) }
    if (fitting(turned, room) > fitting(placed, room)) placed = turned
  }
  const boxOf = new Int32Array(tasks.length)
  boxes.forEach((box, at) => {
    Object.assign(box, placed.boxes[at])
    for (const task of [...box.tasks, ...box.matrices]) boxOf[task] = at
  })
  const { width, height, isDown } = placed
  return { wide, boxes, boxOf, lines: placed.lines.map((line) => withBounds(line, isDown)), width, height, isDown }
}

// The scale at which all of it is seen, at most its own size.
export const fitting = (scene, room) => Math.min(1, room.width / scene.width, room.height / scene.height)
export const isReadable = (scale) => scale >= READABLE
// Below it names grow against their boxes, which leave out the rest.
export const isFull = (scale) => scale >= FULL
export const fontSize = (scale) => (isFull(scale) ? SIZE : Math.min(24, NAME_PX / scale))

export const meets = (one, other) =>
  one.x <= other.x + other.width && other.x <= one.x + one.width && one.y <= other.y + other.height && other.y <= one.y + one.height

function withBounds({ from, to, points }, isDown) {
  const xs = points.map(({ x }) => x)
  const ys = points.map(({ y }) => y)
  const [x, y] = [Math.min(...xs), Math.min(...ys)]
  return { from, to, x, y, width: Math.max(...xs) - x, height: Math.max(...ys) - y, path: curve(points, isDown), tip: tip(points.at(-1), isDown) }
}

// A line through all points: straight within a layer, curved between two.
function curve(points, isDown) {
  let path = `M${at(points[0])}`
  for (let k = 1; k < points.length; k += 1) {
    const [a, b] = [points[k - 1], points[k]]
    if (a.x === b.x || a.y === b.y) path += `L${at(b)}`
    else if (isDown) path += `C${at({ x: a.x, y: (a.y + b.y) / 2 })} ${at({ x: b.x, y: (a.y + b.y) / 2 })} ${at(b)}`
    else path += `C${at({ x: (a.x + b.x) / 2, y: a.y })} ${at({ x: (a.x + b.x) / 2, y: b.y })} ${at(b)}`
  }
  return path
}

const at = ({ x, y }) => `${Math.round(x * 10) / 10} ${Math.round(y * 10) / 10}`

const tip = (end, isDown) => (isDown ? `M${at(end)}l-3.5 -6h7z` : `M${at(end)}l-6 -3.5v7z`)

// The box that an arrow key leads to from `box`: along a line, or to the neighbour beside it. Undefined at an edge.
export function boxToward(scene, box, key) {
  const [before, after] = scene.isDown ? ['ArrowUp', 'ArrowDown'] : ['ArrowLeft', 'ArrowRight']
  const across = (one) => (scene.isDown ? one.x + one.width / 2 : one.y + one.height / 2)
  const here = scene.boxes[box]
  const away = (one) => Math.abs(across(scene.boxes[one]) - across(here))
  const nearest = (list) => list.sort((one, other) => away(one) - away(other))[0]
  if (key === after) return nearest(scene.lines.filter(({ from }) => from === box).map(({ to }) => to))
  if (key === before) return nearest(scene.lines.filter(({ to }) => to === box).map(({ from }) => from))
  const isForward = key === 'ArrowDown' || key === 'ArrowRight'
  const layer = (one) => (scene.isDown ? one.y : one.x)
  return nearest([...scene.boxes.keys()].filter((one) => {
    const other = scene.boxes[one]
    return one !== box && layer(other) === layer(here) && (across(other) > across(here)) === isForward
  }))
}
