// @ts-check
// The list of projects, for cluster administrators: each project's usage and quota, and a form to add a project.

import { CREATE_ONLY } from '../create.js'
import { h } from '../dom.js'
import { ask, listed } from '../listed.js'
import { inText } from '../marks.js'
import { address, link } from '../router.js'
import { table } from '../table.js'
import { bytes, cpus } from '../units.js'

/** @typedef {{name: string, is_public: boolean, is_strict: boolean, quota: Record<string, number | null>, used: Record<string, number>}} Project */

const LOOK_MS = 10_000
/** @type {[key: string, name: string, write: (amount: number) => string][]} */
const AMOUNTS = [
  ['runs', 'Runs', String], ['cpus_milli', 'CPUs', cpus], ['memory_bytes', 'Memory', bytes], ['gpus', 'GPUs', String], ['stored_bytes', 'Storage', bytes],
]

/** @param {unknown} place @param {import('../listed.js').Frame} frame */
export function open(place, frame) {
  const projects = listed(frame, '/projects', { project: null }, { everyMs: LOOK_MS })
  /** @param {Record<string, string>} typed */
  const add = async ({ project, strict, visible }) => {
    const settings = { is_strict: Boolean(strict), is_public: Boolean(visible) }
    return projects.change(inText`Added ${project}`, 'PUT', `/projects/${encodeURIComponent(project)}`, settings, {}, CREATE_ONLY)
  }
  const askAdd = () => ask('Add a project', () => [
    h('label', {}, 'Name', h('input', { name: 'project', required: true, spellcheck: 'false', autocapitalize: 'off' })),
    h('label', { class: 'check' }, h('input', { type: 'checkbox', name: 'strict', checked: true }), 'Strict (recommended)'),
    h('p', { class: 'hint' }, 'A repository gets only the secrets that list it, and agents never get a Git provider’s token.'),
    h('label', { class: 'check' }, h('input', { type: 'checkbox', name: 'visible' }), 'Public: anyone can view its runs'),
  ], 'Add', add)
  return {
    title: 'Projects',
    close: projects.close,
    view() {
      const items = projects.items()
      return [
        h('div', { class: 'title' }, h('h1', {}, 'Projects'), h('button', { class: 'main', on: { click: askAdd } }, 'Add a project')),
        items && table(['Project', ...AMOUNTS.map(([, name]) => name), ''], items.map(row)),
        projects.more(),
      ]
    },
  }
}

/** @param {Project} project */
const row = ({ name, is_public: isPublic, is_strict: isStrict, quota, used }) => h('tr', { key: name },
  h('td', { class: 'name' }, link(address('runs', { project: name }), name), isStrict && h('span', { class: 'reason' }, 'strict'),
    isPublic && h('span', { class: 'reason' }, 'public: anyone can view its runs')),
  AMOUNTS.map(([key, column, write]) => {
    const most = quota[key]
    return h('td', { 'data-name': column }, write(used[key]), most !== null && h('span', { class: 'quiet' }, ` of ${write(most)}`))
  }),
  h('td', {}, h('div', { class: 'actions' }, link(address('members', { project: name }), 'Members', { class: 'button', 'aria-label': `Members of ${name}` }))))
