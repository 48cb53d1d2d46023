// The last runs of a pipeline as bars: as high as they took long, in the colour of their state.

import { get } from '../api.js'
import { h } from '../dom.js'
import { address } from '../router.js'
import { colourOf, wordOf } from '../states.js'
import { duration, moment } from '../time.js'

const LAST = 12
const AT_ONCE = 100
const [WIDTH, HEIGHT] = [7, 22]

// Runs with the same series share their bars: those of a name, or of one file on one head.
export const seriesOf = ({ name, git }) => JSON.stringify(git ? [git.repository, git.ref, git.file] : name)

export async function historyOf(shown, signal) {
  const asked = [...new Map(shown.map((run) => [seriesOf(run), run])).values()].slice(0, AT_ONCE)
  if (!asked.length) return new Map()
  const query = { name: asked.map((run) => !run.git && run.name), like: asked.map((run) => run.git && run.id), last: LAST }
  const { items } = await get('/pipelines', query, { signal })
  return new Map(items.map(({ name, like, runs }) => [seriesOf(asked.find(({ id }) => id === like) ?? { name }), runs]))
}

export const msOf = (run) => (run.started_at ? (moment(run.finished_at) ?? Date.now()) - moment(run.started_at) : 0)

export function historyBars(name, runs) {
  const oldestFirst = [...runs].reverse()
  const longest = Math.max(1, ...oldestFirst.map(msOf))
  return h('svg', {
    class: 'history', width: oldestFirst.length * WIDTH, height: HEIGHT, role: 'group', 'aria-label': `The last runs of ${name}`,
  }, oldestFirst.map((run, at) => {
    const height = Math.max(3, Math.sqrt(msOf(run) / longest) * HEIGHT)
    const text = `#${run.number} ${wordOf(run.state)}, ${duration(msOf(run))}`
    return h('a', { key: run.id, href: address(['runs', run.id]), 'aria-label': text, class: `is-${colourOf(run.state)}` },
      h('title', {}, text), h('rect', { x: at * WIDTH, y: HEIGHT - height, width: WIDTH - 2, height, rx: 1 }))
  }))
}
