// @ts-check
// All repositories, each with the state of its default branch.

import { may } from '../access.js'
import { h } from '../dom.js'
import { finder } from '../finder.js'
import { upTo } from '../listed.js'
import { CHANGES, commitOfHead, problemOf, runsOf, stateOf, unposted } from '../repositories/heads.js'
import { address, link } from '../router.js'
import { table } from '../table.js'
import { time } from '../time.js'
import { watched } from '../watched.js'
import { focusNext } from './runs.js'

const PAGE = 100

/** @param {unknown} place @param {import('../listed.js').Frame} frame */
export function open(place, frame) {
  let count = PAGE
  /** @type {{value: {items: any[], next: string?}?, refresh: () => void, close: () => void}} */
  const known = watched(frame, (/** @type {AbortSignal} */ signal) => upTo(count, '/repositories', signal), CHANGES)
  const find = finder('Find a repository')
  const showMore = () => {
    count += 10 * PAGE
    known.refresh()
  }
  return {
    title: 'Repositories',
    keys: {
      j: { does: 'next repository', run: () => focusNext(1) },
      k: { does: 'repository before', run: () => focusNext(-1) },
      f: { does: 'next repository that fails', run: () => focusNext(1, '.is-failed') || frame.say('No repository in the list fails') },
    },
    move: () => true,
    close: known.close,
    view() {
      const all = known.value?.items ?? []
      const found = find.among(all.map((one) => ({ ...one, about: '' })))
      return [
        h('div', { class: 'title' }, h('h1', {}, 'Repositories'), all.length > 0 && find.view()),
        known.value && (all.length === 0 ? nothing()
          : found.length === 0 ? h('p', { class: 'quiet' }, `None of these ${all.length} is called like that.`)
            : table(['State', 'Repository', 'Commit', 'Runs', 'Moved'], found.map(row))),
        known.value?.next && h('p', {}, h('button', { on: { click: showMore } }, 'Show more')),
      ]
    },
  }
}

/** @param {{name: string, problem: string, was_read: boolean, unposted: any[], head: import('../repositories/heads.js').Head?}} one */
const row = (one) => h('tr', { key: one.name },
  h('td', {}, stateOf(one.head)),
  h('td', { class: 'name' }, link(address(['repositories', one.name]), h('bdi', {}, one.name)), ' ',
    one.head && h('span', { class: 'label' }, one.head.name), problemOf(one), one.unposted.slice(0, 1).map(unposted)),
  h('td', {}, one.head && commitOfHead(one.head)),
  h('td', {}, one.head && runsOf(one.head)),
  h('td', {}, one.head && time(one.head.moved_at)))

const nothing = () => h('div', { class: 'empty' }, h('h2', {}, 'There is no repository yet'),
  h('p', {}, 'Once one is added, each push runs its files ', h('code', {}, '.pistage/*.yaml'), '.'),
  h('p', {}, 'First an operator adds your forge, in a terminal: ', h('code', {}, 'pistage forge add git --gitea URL --token-file FILE')),
  h('p', {}, may('admin') ? 'Then you add its repositories: ' : 'Then an admin of the project adds its repositories: ', h('code', {}, 'pistage repo add git/OWNER/NAME')),
  h('p', { class: 'quiet' }, 'For any other Git server: ', h('code', {}, 'pistage repo add NAME --url URL --poll 30s')))
