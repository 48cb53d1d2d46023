// @ts-check
// The list of repositories, each with the state of its default branch, and their Git providers.

import { may } from '../access.js'
import { h } from '../dom.js'
import { finder } from '../finder.js'
import { upTo } from '../listed.js'
import { empty } from '../pieces.js'
import { askRepositories } from '../repositories/adding.js'
import { CHANGES, commitOfHead, problemOf, runsOf, stateOf, unposted, unpostedComment } from '../repositories/heads.js'
import { askForge, finishApp, providers } from '../repositories/providers.js'
import { address, go, here, link } from '../router.js'
import { stopped } from '../stops.js'
import { table } from '../table.js'
import { since } from '../time.js'
import { watched } from '../watched.js'
import { focusNext } from './runs.js'

/** @typedef {import('../repositories/providers.js').Forge} Forge */

const PAGE = 100

/** @param {{query: URLSearchParams}} place @param {import('../listed.js').Frame} frame */
export function open(place, frame) {
  let count = PAGE
  /** @type {{value: {items: any[], next: string?}?, refresh: () => void, close: () => void}} */
  const known = watched(frame, (/** @type {AbortSignal} */ signal) => upTo(count, '/repositories', signal), CHANGES)
  /** @param {AbortSignal} signal */
  const loadForges = async (signal) => {
    const found = await upTo(PAGE, '/forges', signal)
    const installed = found.items.find(({ name }) => name === here().query.get('add')) // GitHub returns here after an installation
    if (installed && may('admin')) {
      go(address('repositories'), { replace: true })
      askRepositories(frame, found.items, installed)
    }
    const outdated = found.items.find(({ name }) => name === here().query.get('reconnect')) // the link of a remedy
    if (outdated && may('operator')) {
      go(address('repositories'), { replace: true })
      askForge(frame, [], outdated)
    }
    return found
  }
  /** @type {{value: {items: Forge[]}?, close: () => void}} */
  const forges = watched(frame, loadForges, ['forge', 'repository'])
  /** @param {Forge[]} some */
  const nextStep = (some) => (some.length
    ? may('admin') && h('button', { class: 'main', on: { click: () => askRepositories(frame, some) } }, 'Add repositories')
    : may('operator') && h('button', { class: 'main', on: { click: () => askForge(frame, some) } }, 'Add a Git provider'))
  if (place.query.has('code') && place.query.has('state')) finishApp(frame, place.query)
  const find = finder('Find a repository')
  const showMore = () => {
    count += 10 * PAGE
    known.refresh()
  }
  return {
    title: 'Repositories',
    keys: {
      j: { does: 'next repository', run: () => focusNext(1) },
      k: { does: 'previous repository', run: () => focusNext(-1) },
      f: { does: 'next failing repository', run: () => focusNext(1, '.is-failed') || frame.say('No failing repositories in the list') },
    },
    move: () => true,
    close() {
      known.close()
      forges.close()
    },
    view() {
      const all = known.value?.items ?? []
      const found = find.among(all.map((one) => ({ ...one, about: '' })))
      return [
        h('div', { class: 'title' }, h('h1', {}, 'Repositories'), h('div', { class: 'actions' }, all.length > 0 && find.view(), forges.value && nextStep(forges.value.items))),
        known.value && (all.length === 0 ? forges.value && nothing(forges.value.items.length > 0)
          : found.length === 0 ? empty(`No match among ${all.length} repositories`)
            : table(['State', 'Repository', 'Commit', 'Runs', 'Updated'], found.map(row))),
        known.value?.next && h('p', {}, h('button', { on: { click: showMore } }, 'Show more')),
        known.value && may('admin') && forges.value && forges.value.items.length > 0 && providers(frame, forges.value.items),
      ]
    },
  }
}

/** @param {{name: string, problem: string, stopped: string, was_read: boolean, unposted: any[], unposted_comments?: any[], head: import('../repositories/heads.js').Head?}} one */
const row = (one) => h('tr', { key: one.name },
  h('td', {}, stateOf(one.head)),
  h('td', { class: 'name' }, link(address(['repositories', one.name]), h('bdi', {}, one.name)), ' ',
    one.head && h('span', { class: 'label' }, one.head.name), problemOf(one), stopped(one), one.unposted.slice(0, 1).map(unposted),
    one.unposted_comments?.slice(0, 1).map(unpostedComment)),
  h('td', {}, one.head && commitOfHead(one.head)),
  h('td', {}, one.head && runsOf(one.head)),
  h('td', {}, one.head && since(one.head.moved_at)))

/** @param {boolean} hasForge */
const nothing = (hasForge) => empty('No repositories yet',
  h('p', {}, 'After you add a repository, each push runs its pipeline files in ', h('code', {}, '.pistage/*.yaml'), '.'),
  h('p', {}, hasForge ? (may('admin') ? 'Add a repository from your Git provider.' : 'Ask a project admin to add a repository.')
    : `First ${may('operator') ? 'add' : 'ask a cluster administrator to add'} a Git provider: Gitea, Forgejo, GitHub or GitLab.`))
