// @ts-check
// The projects of the cluster, for operators: what each uses, beside its quota.

import { h } from '../dom.js'
import { listed } from '../listed.js'
import { address, link } from '../router.js'
import { table } from '../table.js'
import { bytes, cpus } from '../units.js'

/** @typedef {{name: string, is_public: boolean, quota: Record<string, number | null>, used: Record<string, number>}} Project */

const LOOK_MS = 10_000
/** @type {[key: string, name: string, write: (amount: number) => string][]} */
const AMOUNTS = [
  ['runs', 'Runs', String], ['cpus_milli', 'CPUs', cpus], ['memory_bytes', 'Memory', bytes], ['gpus', 'GPUs', String], ['stored_bytes', 'Stored', bytes],
]

/** @param {unknown} place @param {import('../listed.js').Frame} frame */
export function open(place, frame) {
  const projects = listed(frame, '/projects', { project: null }, { everyMs: LOOK_MS })
  return {
    title: 'Projects',
    close: projects.close,
    view() {
      const items = projects.items()
      return [
        h('div', { class: 'title' }, h('h1', {}, 'Projects')),
        items && table(['Project', ...AMOUNTS.map(([, name]) => name), ''], items.map(row)),
        projects.more(),
      ]
    },
  }
}

/** @param {Project} project */
const row = ({ name, is_public: isPublic, quota, used }) => h('tr', { key: name },
  h('td', { class: 'name' }, link(address('runs', { project: name }), name), isPublic && h('span', { class: 'reason' }, 'public: anybody may read its runs')),
  AMOUNTS.map(([key, column, write]) => {
    const most = quota[key]
    return h('td', { 'data-name': column }, write(used[key]), most !== null && h('span', { class: 'quiet' }, ` of ${write(most)}`))
  }),
  h('td', {}, link(address('members', { project: name }), 'Members', { 'aria-label': `Members of ${name}` })))
