// Which tasks share a box: those of a call or a matrix, tasks that are alike in name, steps and place, and chains without branches.

import { groupsIn, parentOf } from '../run/groups.js'
import { essential, layersOf, neighbours } from './layers.js'

export const FEW = 12 // up to so many boxes nothing is folded: they are read at a glance
const ALIKE_MIN = 3
const MANY = 60 // boxes, which no screen shows with their names

// Fold tasks (`{name, needs, steps}`) into boxes. Gives `{boxes: [{id, kind, name, tasks, matrices}], edges}`: `tasks` are places in the
// given list, `kind` is task, call, group or chain, and `edges` pairs of boxes, without those that a longer path replaces.
// A call or a matrix is always one box. Its own task has no place: it is among the `matrices` of that box.
// States play no part: a graph keeps its shape while its tasks run.
export function fold(tasks, { few = FEW } = {}) {
  const links = linksOf(tasks)
  const split = new Set(tasks.map(parentOf))
  const around = groupsIn(tasks)
  let parts = grouped(tasks.keys(), (at) => around(tasks[at]).at(-1) ?? tasks[at].name)
  if (parts.length > few) parts = mergeLegs(tasks, parts, links)
  if (parts.length > few) parts = mergeAlike(tasks, parts, between(parts, links, tasks.length))
  if (parts.length > MANY) parts = mergeLevels(tasks, parts, between(parts, links, tasks.length))
  let edges = essential(parts.length, between(parts, links, tasks.length))
  const chains = parts.length > few ? chainsOf(parts, edges) : parts.map((_, at) => [at])
  const boxes = chains.map((chain) => boxOf(tasks, chain.map((part) => parts[part]), split))
  if (chains.length < parts.length) edges = between(chains, edges, parts.length)
  return { boxes, edges }
}

// Pairs of tasks: what is needed, and who needs it. A task with a matrix is over when its legs are, so it stands after them.
// Names that the run does not have are left out.
export function linksOf(tasks) {
  const places = new Map(tasks.map(({ name }, at) => [name, at]))
  const links = []
  tasks.forEach(({ needs, leg_of: matrix }, at) => {
    if (places.has(matrix)) links.push([at, places.get(matrix)])
    for (const name of needs) {
      const need = places.get(name)
      if (need !== undefined && need !== at) links.push([need, at])
    }
  })
  return links
}

// The edges between parts, each once.
function between(parts, links, count) {
  const partOf = new Int32Array(count)
  parts.forEach((members, part) => members.forEach((one) => { partOf[one] = part }))
  const found = new Set()
  for (const [from, to] of links) if (partOf[from] !== partOf[to]) found.add(partOf[from] * parts.length + partOf[to])
  return Array.from(found, (pair) => [Math.floor(pair / parts.length), pair % parts.length])
}

function grouped(list, keyOf) {
  const groups = new Map()
  for (const one of list) {
    const key = keyOf(one)
    if (groups.has(key)) groups.get(key).push(one)
    else groups.set(key, [one])
  }
  return [...groups.values()]
}

const isAcyclic = (parts, edges) => layersOf(parts.length, edges).order.length === parts.length

// Tasks that are named like legs: `load:orders`, `load:items`. Such names may need each other in a circle.
function mergeLegs(tasks, parts, links) {
  const larger = grouped(parts, ([at, ...legs]) => {
    const colon = tasks[at].name.indexOf(':')
    return colon > 0 && !legs.length ? tasks[at].name.slice(0, colon + 1) : ` ${at}`
  }).map((alike) => alike.flat())
  return isAcyclic(larger, between(larger, links, tasks.length)) ? larger : parts
}

const stemOf = (name) => name.match(/^[^\s\d_.:/-]+/)?.[0] ?? ''
const workOf = ({ name, steps }) => [stemOf(name), steps?.length, steps?.[0]?.image, steps?.[0]?.action].join(' ')
const merged = (parts, groups) =>
  groups.flatMap((alike) => (alike.length < ALIKE_MIN ? alike.map((at) => parts[at]) : [alike.flatMap((at) => parts[at])]))

// Tasks whose names begin with the same word, that do the same steps, and that need and serve such as are alike.
function mergeAlike(tasks, parts, edges) {
  const groups = grouped(parts.keys(), (at) => {
    const task = tasks[parts[at][0]]
    return parts[at].length > 1 || !stemOf(task.name) ? ` ${at}` : workOf(task)
  })
  return merged(parts, refine(groups, edges, parts.length))
}

// The same of whatever needs as long a way to reach, though each needs and serves others: the page of a task names those.
function mergeLevels(tasks, parts, edges) {
  const { layer } = layersOf(parts.length, edges)
  return merged(parts, grouped(parts.keys(), (at) => {
    const task = tasks[parts[at][0]]
    return stemOf(task.name) ? `${layer[at]} ${workOf(task)}` : ` ${at}`
  }))
}

// Split groups until the members of each need and serve the same groups. They have the same depth then, so that no circle
// can come of taking them together.
function refine(groups, edges, count) {
  const before = neighbours(count, edges, true)
  const after = neighbours(count, edges, false)
  const groupOf = new Int32Array(count)
  groups.forEach((members, group) => members.forEach((one) => { groupOf[one] = group }))
  const around = (one, { at, to }) => {
    if (at[one + 1] - at[one] === 1) return groupOf[to[at[one]]]
    return [...new Set(Array.from(to.subarray(at[one], at[one + 1]), (other) => groupOf[other]))].sort((a, b) => a - b).join()
  }
  for (let known = 0; known < groups.length;) {
    known = groups.length
    for (let group = 0; group < known; group += 1) {
      if (groups[group].length < 2) continue
      const [first, ...others] = grouped(groups[group], (one) => `${around(one, before)}|${around(one, after)}`)
      groups[group] = first
      for (const members of others) {
        for (const one of members) groupOf[one] = groups.length
        groups.push(members)
      }
    }
  }
  return groups
}

// Parts in their order, with those of one task each in a row where none has a second neighbour.
function chainsOf(parts, edges) {
  const next = parts.map(() => [])
  const before = parts.map(() => [])
  for (const [from, to] of edges) {
    next[from].push(to)
    before[to].push(from)
  }
  const isSingle = (at) => parts[at].length === 1
  const follows = (at) => isSingle(at) && before[at].length === 1 && next[before[at][0]].length === 1 && isSingle(before[at][0])
  const isTaken = new Uint8Array(parts.length)
  const chains = []
  const follow = (begin) => {
    const chain = []
    for (let at = begin; at !== undefined && !isTaken[at]; at = next[at].length === 1 && follows(next[at][0]) ? next[at][0] : undefined) {
      isTaken[at] = 1
      chain.push(at)
    }
    if (chain.length) chains.push(chain)
  }
  parts.forEach((_, at) => { if (!follows(at)) follow(at) })
  parts.forEach((_, at) => follow(at)) // circles, which have no beginning
  return chains
}

// `split` are the names of the tasks that have legs or members.
function boxOf(tasks, parts, split) {
  const { members = [], matrices = [] } = Object.groupBy(parts.flat(), (at) => (split.has(tasks[at].name) ? 'matrices' : 'members'))
  const names = members.map((at) => tasks[at].name)
  const [top, ...others] = parts.flat().map((at) => tasks[at]).filter((task) => !parentOf(task))
  if (!others.length && tasks[members[0]].called_by) return { id: `call ${top.name}`, kind: 'call', name: top.name, tasks: members, matrices }
  const kind = members.length === 1 ? 'task' : parts.length === 1 ? 'group' : 'chain'
  const name = kind === 'task' ? names[0] : kind === 'chain' ? `${names[0]} … ${names.at(-1)}` : groupName(names)
  return { id: `${kind} ${names[0]}`, kind, name, tasks: members, matrices }
}

// "load" for load:orders and load:items, "load_…" for load_orders and load_items.
function groupName(names) {
  let shared = names[0]
  for (const name of names) while (!name.startsWith(shared)) shared = shared.slice(0, -1)
  const colon = shared.indexOf(':')
  return colon > 0 ? shared.slice(0, colon) : `${shared}…`
}
