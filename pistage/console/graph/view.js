// The graph on the page: draws what is seen of it, zooms, and follows the keys.

import { draw, h } from '../dom.js'
import { HEAD, ROW, stateOfBox } from './boxes.js'
import { colourOf, hasFailed } from '../states.js'
import { boxView, cellView, listView } from './drawing.js'
import { fold } from './fold.js'
import { boxToward, fitting, fontSize, isFull, isReadable, meets, sceneOf } from './scene.js'

const EDGE = 12 // around the graph
const ZOOM = 1.25
const SCALE_MIN = 0.02
const SCALE_MAX = 2
const SCALE_BEGIN = 0.7 // of a graph that does not fit
const HEIGHT_PART = 0.76 // of the window, at most

export const hasDependencies = (tasks) => fold(tasks).edges.length > 0

// `choose(name)` is called when a task is picked. The page puts `mount` into an element, and calls `show` with the tasks
// and the name of the chosen one as often as they change.
export function graphView({ choose }) {
  let element = null
  let tasks = []
  let folded = null
  let known = null // the tasks whose names and needs are `shape`
  let shape = ''
  let scene = null
  let sizes = ''
  let chosen = -1
  let focused = null // {box, task}: task is -1 for the head of a fold
  let scale = 1
  let isFitted = true // until somebody zooms
  let isFresh = false // in an element in which it has not been drawn
  let drawn = null // the part of the graph that is in the page
  let list = null // the element with the same in words
  let listed = null // the tasks that it tells of
  const toggled = new Set()

  const scroller = () => element.querySelector('.graph-scroll')
  const room = () => ({ width: element.clientWidth - 2 * EDGE, height: innerHeight * HEIGHT_PART - 2 * EDGE })

  function show(list, name) {
    tasks = list
    const found = tasks.findIndex((task) => task.name === name)
    const isNew = found !== chosen
    chosen = found
    if (element?.clientWidth) arrange(isNew)
  }

  function arrange(isRevealing) {
    const before = shape
    if (tasks !== known) shape = tasks.map((task) => `${task.name}\n${task.needs}`).join('\n')
    known = tasks
    const isOther = shape !== before || !folded
    if (isOther) {
      folded = fold(tasks)
      toggled.clear()
    }
    // A fold shows what failed in it, and the chosen task. Else a new state changes colours alone.
    const folds = folded.boxes.filter(({ kind }) => kind !== 'task')
    const noted = folds.map((box) => box.tasks.filter((at) => at === chosen || hasFailed(tasks[at].state)))
    const next = [noted.join(';'), [...toggled], room().width].join('|')
    if (isOther || next !== sizes) {
      scene = sceneOf(folded, tasks, { toggled, chosen, room: room() })
      sizes = next
      if (!isOther && isFitted && !toggled.size) scale = startingScale()
    }
    if (isOther) {
      isFitted = true
      scale = startingScale()
      focused = { box: 0, task: scene.boxes[0]?.cells[0]?.task ?? -1 }
    }
    render()
    if (isOther || isFresh) reveal(Math.max(0, chosen), true)
    else if (isRevealing) reveal(chosen, false)
    isFresh = false
  }

  const startingScale = () => {
    const fit = fitting(scene, room())
    return isReadable(fit) ? fit : SCALE_BEGIN
  }

  // What is in view, and half as much around it, so that scrolling shows no empty parts.
  function inView() {
    const { scrollLeft, scrollTop, clientWidth, clientHeight } = scroller()
    const [width, height] = [clientWidth / scale, clientHeight / scale]
    return { x: (scrollLeft - EDGE) / scale, y: (scrollTop - EDGE) / scale, width, height }
  }

  function render() {
    const height = Math.min(innerHeight * HEIGHT_PART, scene.height * scale + 2 * EDGE + 2)
    // The first drawing makes the element that says what is in view.
    if (!scroller()) draw(element, frame(height, null))
    drawn = null
    draw(element, frame(height, seen()))
    if (listed !== tasks) setTimeout(tell)
  }

  // The same in words comes after the picture: of thousands of tasks it takes as long.
  function tell() {
    if (!element || listed === tasks) return
    listed = tasks
    draw(list, listView(folded, tasks))
  }

  function seen() {
    const view = inView()
    drawn = { x: view.x - view.width / 2, y: view.y - view.height / 2, width: view.width * 2, height: view.height * 2 }
    return drawn
  }

  function onScroll() {
    const view = inView()
    const isInside = drawn && view.x >= drawn.x && view.y >= drawn.y
      && view.x + view.width <= drawn.x + drawn.width && view.y + view.height <= drawn.y + drawn.height
    if (!isInside) render()
  }

  function frame(height, part) {
    const size = { width: `${scene.width * scale + 2 * EDGE}px`, height: `${scene.height * scale + 2 * EDGE}px` }
    return [
      h('div', { class: 'graph-tools', role: 'group', 'aria-label': 'Zoom' },
        h('button', { 'aria-label': 'Zoom out', on: { click: () => zoom(scale / ZOOM) } }, '−'),
        h('button', { on: { click: () => zoom(fitting(scene, room()), true) } }, 'Fit'),
        h('button', { 'aria-label': 'Zoom in', on: { click: () => zoom(scale * ZOOM) } }, '+')),
      h('div', {
        class: 'graph-scroll', role: 'application', 'aria-label': 'Task graph; use the arrow keys to follow dependencies',
        style: { height: `${height}px` }, on: { scroll: onScroll, keydown, pointerdown: drag, click: zoomIn, wheel },
      }, h('div', { class: 'graph-sheet', style: size }, part && content(part))),
      h('div', { class: 'unseen', mount: (own) => { list = own; listed = null } }),
    ]
  }

  function content(part) {
    const isSmall = !isReadable(scale)
    const box = chosen >= 0 ? scene.boxOf[chosen] : -1
    const lines = Map.groupBy(scene.lines.filter((line) => meets(line, part)), ({ from, to }) => from === box || to === box)
    const paths = (isNear) => ['path', 'tip'].map((what) =>
      h('path', { class: [isNear && 'near', what], d: (lines.get(isNear) ?? []).map((line) => line[what]).join('') }))
    const state = { tasks, chosen, focused, toggle, choose: pick, hold }
    return [
      h('svg', {
        class: 'graph-lines', 'aria-hidden': 'true', viewBox: `${part.x} ${part.y} ${part.width} ${part.height}`,
        style: { left: `${part.x * scale + EDGE}px`, top: `${part.y * scale + EDGE}px`, width: `${part.width * scale}px`, height: `${part.height * scale}px` },
      }, paths(false), paths(true), isSmall && far(part)),
      h('div', {
        class: ['graph-boxes', !isFull(scale) && 'is-small'],
        style: { transform: `translate(${EDGE}px, ${EDGE}px) scale(${scale})`, fontSize: `${fontSize(scale)}px` },
      },
        scene.boxes.map((box, at) => {
          const isFocused = at === focused.box
          if (!isFocused && (isSmall || !meets(box, part))) return null
          const cells = box.cells.filter((cell) => (isFocused && cell.task === focused.task)
            || (!isSmall && meets({ x: box.x + cell.x, y: box.y + cell.y, width: cell.width, height: ROW }, part)))
          return [boxView(box, at, state), cells.map((cell) => cellView(box, at, cell, state))]
        })),
    ]
  }

  // From far away, a patch of colour for each task: thousands of them are one element for each state.
  function far(part) {
    const patches = new Map()
    const add = (state, x, y, width, height) => patches.set(colourOf(state), `${patches.get(colourOf(state)) ?? ''}M${x} ${y}h${width}v${height}h${-width}z`)
    for (const box of scene.boxes) {
      if (!meets(box, part)) continue
      if (box.hasHead) add(stateOfBox(box, tasks), box.x, box.y, box.width, HEAD)
      for (const { task, x, y, width } of box.cells) add(tasks[task].state, box.x + x, box.y + y + 1, width, ROW - 2)
    }
    return Array.from(patches, ([colour, d]) => h('path', { key: colour, class: `far is-${colour}`, d }))
  }

  function zoom(to, isAll = false) {
    const { clientWidth, clientHeight } = scroller()
    zoomAt(to, isAll ? 0 : clientWidth / 2, isAll ? 0 : clientHeight / 2)
    isFitted = isAll
  }

  // The point of the graph at (x, y) of what is seen stays there.
  function zoomAt(to, x, y) {
    const box = scroller()
    const at = { x: (box.scrollLeft + x - EDGE) / scale, y: (box.scrollTop + y - EDGE) / scale }
    scale = Math.min(SCALE_MAX, Math.max(SCALE_MIN, to))
    isFitted = false
    render()
    box.scrollTo(at.x * scale + EDGE - x, at.y * scale + EDGE - y)
    render()
  }

  function wheel(event) {
    if (!event.ctrlKey && !event.metaKey) return // the browser scrolls
    event.preventDefault()
    zoomAround(event, scale * Math.exp(-event.deltaY / 300))
  }

  function zoomAround({ clientX, clientY }, to) {
    const { left, top } = scroller().getBoundingClientRect()
    zoomAt(to, clientX - left, clientY - top)
  }

  function zoomIn(event) {
    if (!isReadable(scale) && !event.target.closest('button')) zoomAround(event, 1)
  }

  function drag(event) {
    if (event.button !== 0 || event.pointerType === 'touch' || event.target.closest('button')) return
    const box = scroller()
    const from = { x: event.clientX + box.scrollLeft, y: event.clientY + box.scrollTop }
    const move = ({ clientX, clientY, buttons }) => (buttons ? box.scrollTo(from.x - clientX, from.y - clientY) : end())
    const end = () => { removeEventListener('pointermove', move); removeEventListener('pointerup', end) }
    addEventListener('pointermove', move)
    addEventListener('pointerup', end)
  }

  const hold = (box, task) => { focused = { box, task } }

  function pick(box, task) {
    hold(box, task)
    choose(tasks[task].name)
  }

  function toggle(box) {
    const { id } = scene.boxes[box]
    if (!toggled.delete(id)) toggled.add(id)
    focused = { box, task: -1 }
    arrange(false)
    seek(box, -1)
  }

  function keydown(event) {
    const { key } = event
    if (event.ctrlKey || event.metaKey || event.altKey || !scene.boxes.length) return
    if (key === '+' || key === '=') zoom(scale * ZOOM)
    else if (key === '-') zoom(scale / ZOOM)
    else if (key === '0') zoom(fitting(scene, room()), true)
    else if (key === 'Home') focus(0, itemsOf(0)[0])
    else if (key === 'End') focus(scene.boxes.length - 1, itemsOf(scene.boxes.length - 1)[0])
    else if (key.startsWith('Arrow')) step(key)
    else return
    event.preventDefault()
    event.stopPropagation()
  }

  const itemsOf = (box) => [...(scene.boxes[box].hasHead ? [-1] : []), ...scene.boxes[box].cells.map(({ task }) => task)]

  // Up and down go through the tasks of a box first.
  function step(key) {
    const items = itemsOf(focused.box)
    const within = items[items.indexOf(focused.task) + ({ ArrowDown: 1, ArrowUp: -1 }[key] ?? NaN)]
    if (within !== undefined) return focus(focused.box, within)
    const next = boxToward(scene, focused.box, key)
    if (next === undefined) return undefined
    return focus(next, key === 'ArrowUp' ? itemsOf(next).at(-1) : itemsOf(next)[0])
  }

  function focus(box, task) {
    focused = { box, task }
    if (!isReadable(scale)) scale = 1
    seek(box, task)
    element.querySelector('.graph-boxes [tabindex="0"]')?.focus({ preventScroll: true })
  }

  // Scroll as little as it takes to see a box, or a task in it.
  function seek(at, task) {
    const box = scene.boxes[at]
    const cell = box.cells.find((one) => one.task === task) ?? { x: 0, y: 0 }
    const area = scroller()
    const toward = (from, size, start, length) => {
      const margin = Math.min(60, (length - size) / 2)
      return start < from + margin ? start - margin : start + size > from + length - margin ? start + size + margin - length : from
    }
    render()
    area.scrollTo(
      toward(area.scrollLeft, scene.wide * scale, (box.x + cell.x) * scale + EDGE, area.clientWidth),
      toward(area.scrollTop, ROW * scale, (box.y + cell.y) * scale + EDGE, area.clientHeight))
    render()
  }

  function reveal(task, isCentred) {
    if (!tasks[task]) return
    const at = scene.boxOf[task]
    const box = scene.boxes[at]
    focused = { box: at, task: box.cells.some((cell) => cell.task === task) ? task : -1 }
    if (!isCentred) return seek(at, task)
    const area = scroller()
    render()
    area.scrollTo((box.x + box.width / 2) * scale + EDGE - area.clientWidth / 2, (box.y + box.height / 2) * scale + EDGE - area.clientHeight / 2)
    return render()
  }

  return {
    show,
    mount(own) {
      element = own
      isFresh = true
      const observer = new ResizeObserver(() => { if (tasks.length && element.clientWidth) arrange(false) })
      observer.observe(element)
      return () => { observer.disconnect(); element = null }
    },
  }
}
