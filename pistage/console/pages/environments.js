// @ts-check
// The list of environments, each with its current deployment.

import { may } from '../access.js'
import { h } from '../dom.js'
import { markOf, peopleOf, runOf, timeOf, versionOf } from '../environments/deployments.js'
import { askRule } from '../environments/rule.js'
import { upTo } from '../listed.js'
import { badge, empty, line } from '../pieces.js'
import { address, goWith, link } from '../router.js'
import { table } from '../table.js'
import { watched } from '../watched.js'
import { focusNext } from './runs.js'

/** @typedef {{name: string, scope: string, freeze: {reason: string}?, pauses?: unknown[], is_retired: boolean, current: import('../environments/deployments.js').Deployment?, waiting: number}} Environment */

const PAGE = 100

/** @param {{query: URLSearchParams}} place @param {import('../listed.js').Frame} frame */
export function open({ query }, frame) {
  if (query.has('add') && may('admin')) { // the link of a remedy
    askRule(frame, undefined, { name: query.get('add') ?? '', repositories: query.getAll('repository') })
    goWith({ add: null, repository: null })
  }
  let count = PAGE
  /** @type {{value: {items: Environment[], next: string?}?, refresh: () => void, close: () => void}} */
  const known = watched(frame, (/** @type {AbortSignal} */ signal) => upTo(count, '/environments', signal), ['run', 'environment'])
  const showMore = () => {
    count += PAGE
    known.refresh()
  }
  return {
    title: 'Environments',
    keys: {
      j: { does: 'next environment', run: () => focusNext(1) },
      k: { does: 'previous environment', run: () => focusNext(-1) },
    },
    close: known.close,
    move: () => true, // removing a remedy's query from the address must not close its form
    view: () => [
      h('div', { class: 'title' }, h('h1', {}, 'Environments'), may('admin') && h('button', { on: { click: () => askRule(frame) } }, 'Set a rule')),
      known.value && (known.value.items.length > 0
        ? table(['Environment', 'State', 'Run', 'Commit', 'Deployed by', 'Started'], known.value.items.map(row))
        : empty('No environments yet', h('p', {}, 'A task with ', h('code', {}, 'deploys: production'), ' creates an environment and records each deployment.'))),
      known.value?.next && h('p', {}, h('button', { on: { click: showMore } }, 'Show more')),
    ],
  }
}

/** @param {Environment} environment */
const row = ({ name, scope, freeze, pauses = [], is_retired: isRetired, current, waiting }) => h('tr', { key: `${name} ${scope}` },
  h('td', { class: 'name' }, link(address(['environments', name], { repository: scope }), h('bdi', {}, name)),
    isRetired && [' ', badge('retired')], (freeze || pauses.length > 0) && [' ', badge(freeze ? 'frozen' : 'paused', 'waiting')], waiting > 0 && [' ', badge(`${waiting} waiting`, 'waiting')],
    scope && line(scope), freeze && line(freeze.reason)),
  current
    ? [markOf, runOf, versionOf, peopleOf, timeOf].map((cell) => h('td', {}, cell(current)))
    : h('td', { colspan: 5, class: 'quiet' }, 'Nothing deployed yet'))
