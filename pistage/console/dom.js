// Draws descriptions of nodes into the page: what changed, and no more. Text only ever becomes text nodes.

import { withoutControls } from './marks.js'

const SVG = 'http://www.w3.org/2000/svg'
// The user changes these by themselves; the attribute would only set where they begin.
const PROPERTIES = new Set(['value', 'checked', 'indeterminate', 'selected', 'muted'])
const OWN = new Set(['key', 'mount', 'update']) // they are for this module
const drawn = new WeakMap() // node → the description it was last drawn from

// A description of an element. See `setProps` for what `props` may hold; `key` tells siblings apart that move.
export function h(tag, props, ...children) {
  return { tag, props: props ?? {}, children, key: props?.key }
}

// For templates: inParts`Cancel ${name}` has each value in an element of its own, beside which our text stays in order.
export const inParts = (texts, ...values) => texts.flatMap((text, at) => (at < values.length ? [text, h('bdi', {}, values[at])] : text))

// Make the children of `parent` what `wanted` describes: descriptions, texts, lists of them; null and false are nothing.
export function draw(parent, wanted) {
  const list = flat(wanted, [])
  if (!parent.firstChild) {
    fill(parent, list)
    return
  }
  const { keyed, others } = sorted(parent)
  const nodes = list.map((one) => reuse(one, keyed, others) ?? create(one, parent))
  const kept = new Set(nodes)
  for (const node of [...parent.childNodes]) if (!kept.has(node)) remove(node)
  nodes.forEach((node, at) => {
    if (parent.childNodes[at] !== node) parent.insertBefore(node, parent.childNodes[at] ?? null)
  })
  nodes.forEach((node, at) => patch(node, list[at]))
}

function fill(parent, list) {
  const nodes = list.map((one) => parent.appendChild(create(one, parent)))
  nodes.forEach((node, at) => patch(node, list[at]))
}

function flat(value, list) {
  if (Array.isArray(value)) for (const one of value) flat(one, list)
  else if (value !== null && value !== undefined && typeof value !== 'boolean') {
    list.push(typeof value === 'object' ? value : { text: String(value) })
  }
  return list
}

function sorted(parent) {
  const keyed = new Map()
  const others = []
  for (const node of parent.childNodes) {
    const key = drawn.get(node)?.key
    if (key === undefined) others.push(node)
    else keyed.set(key, node)
  }
  return { keyed, others }
}

function reuse(one, keyed, others) {
  if (one.key !== undefined) {
    const node = keyed.get(one.key)
    keyed.delete(one.key)
    return node && drawn.get(node).tag === one.tag ? node : undefined
  }
  const at = others.findIndex((node) => drawn.has(node) && drawn.get(node).tag === one.tag)
  return at < 0 ? undefined : others.splice(at, 1)[0]
}

function create(one, parent) {
  const node = one.tag === undefined ? document.createTextNode(withoutControls(one.text)) : createElement(one.tag, parent)
  drawn.set(node, { tag: one.tag, key: one.key, text: one.text, props: {} })
  return node
}

function createElement(tag, parent) {
  const isSvg = tag === 'svg' || (parent.namespaceURI === SVG && parent.localName !== 'foreignObject')
  return isSvg ? document.createElementNS(SVG, tag) : document.createElement(tag)
}

function patch(node, one) {
  const before = drawn.get(node)
  drawn.set(node, one)
  if (one.tag === undefined) {
    if (before.text !== one.text) node.data = withoutControls(one.text)
    return
  }
  const { mount, update } = one.props
  const chosen = node.localName === 'select' ? node.value : null
  if (!mount) draw(node, one.children)
  if (chosen) node.value = chosen // the choice stays with its option, which may have moved
  if (chosen && node.selectedIndex < 0) node.selectedIndex = 0
  setProps(node, before.props, one.props)
  if (mount) one.end = 'end' in before ? before.end : mount(node)
  update?.(node)
}

function remove(node) {
  if (node.nodeType === Node.ELEMENT_NODE) {
    drawn.get(node)?.end?.()
    for (const child of node.childNodes) letGo(child)
  }
  node.remove()
}

function letGo(node) {
  drawn.get(node)?.end?.()
  for (const child of node.childNodes) letGo(child)
}

// `class` is a text or a list, `style` an object, `on` an object of listeners. `mount(element)` hands the element over:
// what is in it is its owner's from then on, and the function it returns ends that; `update(element)` follows each draw.
function setProps(element, before, after) {
  for (const name in after) setProp(element, name, before[name], after[name])
  for (const name in before) if (!(name in after)) setProp(element, name, before[name], undefined)
}

function setProp(element, name, before, value) {
  if (name === 'on') listen(element, value ?? {})
  else if (name === 'style') setStyle(element, before ?? {}, value ?? {})
  else if (before === value || OWN.has(name)) return
  else if (PROPERTIES.has(name)) element[name] = value ?? '' // what was typed since stays, unless the page wants another value
  else setAttribute(element, name, value)
}

function setAttribute(element, name, value) {
  const isWord = name.startsWith('aria-') && typeof value === 'boolean' // there, false is a value
  const text = Array.isArray(value) ? value.filter(Boolean).join(' ') : value === true && !isWord ? '' : String(value)
  if (value === null || value === undefined || (value === false && !isWord)) element.removeAttribute(name)
  else if (element.getAttribute(name) !== text) element.setAttribute(name, text)
}

function setStyle(element, before, after) {
  for (const name of Object.keys(before)) if (!(name in after)) element.style.removeProperty(dashed(name))
  for (const [name, value] of Object.entries(after)) {
    if (before[name] !== value) element.style.setProperty(dashed(name), String(value))
  }
}

const dashed = (name) => name.replace(/[A-Z]/g, (letter) => `-${letter.toLowerCase()}`)

const listeners = new WeakMap() // element → its object of listeners, which is one EventListener for all

function listen(element, wanted) {
  let known = listeners.get(element)
  if (!known) {
    known = { handleEvent: (event) => known.wanted[event.type]?.(event), wanted: {}, names: new Set() }
    listeners.set(element, known)
  }
  known.wanted = wanted
  for (const name of Object.keys(wanted)) {
    if (!known.names.has(name)) element.addEventListener(name, known)
    known.names.add(name)
  }
}
