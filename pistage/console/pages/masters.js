// The masters: who leads, how far each of them is, and what room it has.

import { get } from '../api.js'
import { confirm } from '../dialog.js'
import { h } from '../dom.js'
import { stateMark } from '../states.js'
import { facts } from '../table.js'
import { duration } from '../time.js'
import { bytes } from '../units.js'
import { watched } from '../watched.js'

const LOOK_MS = 3000
const FAR_BEHIND = 1000 // entries of the log
const DISK_KINDS = [
  ['state', 'State'], ['state_free_pages', 'Free pages of the state'], ['raft_log', 'Raft log'], ['logs', 'Logs'],
  ['artifacts_and_caches', 'Artifacts and caches'], ['mirrors', 'Mirrors'], ['snapshots', 'Snapshots'], ['other', 'Other files'],
]

export function open(place, frame) {
  const cluster = watched(frame, (signal) => get('/cluster', { each: 1, disk: 1 }, { signal }), ['master'], { everyMs: LOOK_MS })
  const change = async (path, master, said) => {
    if (await frame.act(said, 'POST', `/cluster/${path}`, { master: master.id })) cluster.refresh()
  }
  return {
    title: 'Masters',
    close: cluster.close,
    view() {
      const known = cluster.value
      return [
        h('div', { class: 'title' }, h('h1', {}, 'Masters')),
        known && h('p', {}, summary(known)),
        known && h('div', { class: 'cards' }, known.masters.map((master) => card(master, known, change))),
      ]
    },
  }
}

function summary({ masters, leader }) {
  const voters = masters.filter((one) => one.is_voter)
  const silent = voters.filter(isSilent).length
  const spare = Math.floor((voters.length - 1) / 2) - silent - voters.filter(({ own }) => own?.is_disk_full).length
  return [
    !leader && 'The cluster has no leader. ',
    voters.length > 1 && `${voters.length} voting masters${silent ? `, ${silent} unreachable` : ''}. `,
    spare > 0 ? `The cluster keeps its quorum if ${spare} ${spare === 1 ? 'master fails' : 'masters fail'}.` : spare === 0 && 'If a master fails, the cluster accepts no changes until that master is back.',
  ]
}

const isSilent = ({ own }) => own === null

function diskFacts(usage) {
  if (!usage) return []
  const { used_bytes: used, estimated } = usage
  return DISK_KINDS.map(([kind, label]) => [label, used[kind] > 0 && `${estimated.includes(kind) ? 'about ' : ''}${bytes(used[kind])}`])
}

function card(master, { masters }, change) {
  const { own } = master
  const isLeader = master.role === 'leader'
  const behind = own && Math.max(...masters.map((one) => one.own?.applied_index ?? 0)) - own.applied_index
  const trouble = isSilent(master) ? 'unreachable' : master.last_heard_ms > 5000 && 'no heartbeat'
  const remove = () => confirm(`Remove ${master.url}`, 'The master leaves the cluster and stops. Its data stays on disk.', 'Remove master',
    () => change('remove', master, `Removed ${master.url}`))
  return h('section', { key: master.id, class: 'sheet card', 'aria-label': master.url },
    h('h2', {}, h('bdi', {}, master.url), ' ', stateMark(trouble ? 'lost' : 'succeeded', trouble || master.role || 'follower')),
    facts([
      ['Replication', own && (behind < FAR_BEHIND ? 'up to date' : `${behind} changes behind`)],
      ['Disk', own && `${bytes(own.disk_free_bytes)} free${own.is_disk_full ? ', too low to accept new runs' : ''}`],
      ...diskFacts(own?.disk_usage),
      ['Voting', !master.is_voter && 'not yet: catching up'],
      ['Last seen', master.last_heard_ms > 0 && `${duration(master.last_heard_ms)} ago`],
      ['Clock skew', Math.abs(master.clock_offset_ms ?? 0) > 500 && duration(Math.abs(master.clock_offset_ms))],
      ['Version', master.version],
      ['ID', h('code', {}, master.id)],
    ]),
    masters.length > 1 && h('p', { class: 'actions' },
      !isLeader && master.is_voter && h('button', { on: { click: () => change('transfer', master, `${master.url} is the leader`) } }, 'Make leader'),
      h('button', { on: { click: remove } }, 'Remove')))
}
