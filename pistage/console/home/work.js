// @ts-check
// The user's own work on the home page: what waits for them, and their recent runs.

import { may, me } from '../access.js'
import { get } from '../api.js'
import { h } from '../dom.js'
import { upTo } from '../listed.js'
import { apart, inText } from '../marks.js'
import { untrusted } from '../pieces.js'
import { address, link } from '../router.js'
import { nameOf, textOf } from '../run/name.js'
import { openRun, runRow } from '../runs/row.js'
import { stateMark } from '../states.js'
import { table } from '../table.js'
import { since } from '../time.js'

/**
 * @typedef {{approvals: any[], hasMoreApprovals: boolean, paused: any[], recent: any[]}} Work
 * @typedef {import('./steady.js').Section} Section
 */

const SHOWN = 5
const CHECKED_MAX = 500 // waiting approvals and runs
const NOTHING = { items: [], next: null }

/** @param {AbortSignal} signal @returns {Promise<Work>} */
export async function loadWork(signal) {
  const [approvals, waiting, recent] = await Promise.all([
    may('viewer') ? upTo(CHECKED_MAX, '/approvals', signal) : NOTHING,
    me() ? upTo(CHECKED_MAX, '/runs', signal, { mine: true, waiting: true }) : NOTHING,
    me() ? get('/runs', { mine: true, limit: SHOWN }, { signal }) : NOTHING,
  ])
  return {
    approvals: approvals.items.filter((one) => one.may_approve).reverse(), hasMoreApprovals: approvals.next !== null,
    paused: waiting.items.filter((run) => run.held.length > 0), recent: recent.items,
  }
}

/** @param {Work} work @returns {Section[]} */
export function workSections({ approvals, hasMoreApprovals, paused, recent }) {
  const waiting = [
    ...paused.slice(0, SHOWN).map((run) => waitingRow(run, run.held[0], 'held', `paused on failure: ${run.held.map(apart).join(', ')}`, ['started ', since(run.created_at)])),
    ...approvals.slice(0, SHOWN).map((one) => waitingRow({ ...one, id: one.run_id }, one.task, 'waiting',
      inText`awaiting approval: ${one.task}` + (one.environment ? inText`, deploys to ${one.environment}` : ''), since(one.asked_at))),
  ]
  const hasMore = hasMoreApprovals || approvals.length > SHOWN || paused.length > SHOWN
  const columns = ['', 'State', 'Run', 'Commit', 'Started', 'Duration']
  const hasCommits = recent.some(({ git }) => git)
  /** @type {Section[]} */
  const sections = [{
    key: 'waiting', rows: waiting,
    view: (rows) => section('Waiting for you',
      hasMore && [link(address('approvals'), 'All approvals'), link(address('runs', { waiting: 'true' }), 'All waiting runs')],
      rows.length > 0 && table(['State', 'Run', 'Since'], rows, { class: 'runs' })),
  }, {
    key: `recent ${hasCommits}`,
    rows: recent.map((run) => ({ key: `${run.id} ${hasCommits}`, view: () => runRow(run, { hasCommits, isChosen: false, choose: null, waiting: null }) })),
    view: (rows) => section(me()?.owner === 'cluster' ? 'Recent runs with the cluster token' : 'Your recent runs', link(address('runs'), 'All runs'),
      table(columns.filter((name) => hasCommits || name !== 'Commit'), rows, { class: 'runs' })),
  }]
  return sections.filter(({ key, rows }) => rows.length > 0 || (key === 'waiting' && hasMore))
}

/** @param {string} title @param {unknown} links @param {unknown} content */
const section = (title, links, content) => h('section', { key: title, 'aria-label': title },
  h('div', { class: 'title' }, h('h2', {}, title), h('div', { class: 'actions' }, links)), content)

/** @param {any} run @param {string} task @param {string} state @param {string} why @param {unknown} at */
const waitingRow = (run, task, state, why, at) => {
  const key = `${state} ${run.id} ${task}`
  return {
    key,
    view: () => h('tr', { key, on: { click: openRun } },
      h('td', { class: 'how' }, stateMark(state)),
      h('td', { class: 'name' },
        h('div', { class: 'parts-of-line' }, link(address(['runs', run.id], { task }), h('span', { dir: 'ltr' }, nameOf(run)), { class: 'keeps-end', title: textOf(run) }),
          run.git?.subject && h('bdi', { class: 'subject' }, run.git.subject), untrusted(run)),
        h('span', { class: 'reason cut', title: why }, why)),
      h('td', { class: 'took' }, at)),
  }
}
