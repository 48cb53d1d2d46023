// @ts-check
// The runs that the wait of a task accepted.

import { h } from '../dom.js'
import { address, link } from '../router.js'

/** @typedef {{id: string, pipeline: string, number: number?, date: string?, is_replaced: boolean}} AwaitedRun */

/**
 * Render the accepted runs as links, or nothing if the task has none.
 * @param {{awaited_runs?: AwaitedRun[], awaited_runs_left_out?: number}} task
 */
export function awaitedView({ awaited_runs: runs = [], awaited_runs_left_out: more }) {
  const items = runs.map((run, at) => [at > 0 && ', ', nameOf(run), run.is_replaced && ' (replaced)'])
  return runs.length > 0 && h('div', { key: 'awaited', class: 'callout awaited', tabindex: 0 },
    h('p', {}, 'The wait accepted ', items, more ? ` and ${more} more.` : '.'))
}

/** @param {AwaitedRun} run */
function nameOf({ id, pipeline, number, date }) {
  if (number === null) return ['a removed run of ', h('bdi', {}, pipeline)]
  return [link(address(['runs', id]), h('bdi', {}, `${pipeline}#${number}`)), ` of ${date}`]
}
