// @ts-check
// The page of a repository: its branches, pull requests and tags with their latest runs, and the result of each event.

import { may } from '../access.js'
import { get } from '../api.js'
import { confirm, dialog } from '../dialog.js'
import { h, inParts } from '../dom.js'
import { apart, inText } from '../marks.js'
import { empty } from '../pieces.js'
import { said } from '../said.js'
import { once } from '../once.js'
import { repairWebhook } from '../repositories/adding.js'
import { CHANGES, commitOfHead, problemOf, runsOf, stateOf, unposted, unpostedComment } from '../repositories/heads.js'
import { address, base, go, link } from '../router.js'
import { mergeOf } from '../run/commit.js'
import { outside, pullLink } from '../run/git.js'
import { personOf } from '../run/starter.js'
import { stopped } from '../stops.js'
import { facts, table } from '../table.js'
import { duration, since, time } from '../time.js'
import { showWarnings } from '../warnings.js'
import { watched } from '../watched.js'
import { focusNext } from './runs.js'

/**
 * @typedef {import('../listed.js').Frame} Frame
 * @typedef {import('../repositories/heads.js').Head} Head
 * @typedef {Pick<Head, 'kind' | 'name' | 'commit' | 'runs'> & {number: number, at: string, cause: string, reason: string}} Delivery
 */

const [SHOWN, SHOWN_MAX] = [20, 500]
/** @type {Record<string, string>} */
const FORKS = { approve: 'run after a member approves the commit', run: 'run immediately as untrusted', ignore: 'ignored' }
/** @type {Record<string, string>} */
const PREFIXES = { tag: 'tag ', pull_request: '#' }

/** @param {{path: string[]}} place @param {Frame} frame */
export function open({ path: [, name] }, frame) {
  const path = `/repositories/${encodeURIComponent(name)}`
  /** @type {Record<string, number>} */
  const limits = { branch: SHOWN, pull_request: SHOWN, tag: SHOWN / 4, deliveries: SHOWN }
  /** @param {AbortSignal} signal */
  const load = async (signal) => {
    const repository = await get(path, {}, { signal })
    const pages = await Promise.all(Object.entries(limits).map(async ([kind, limit]) =>
      [kind, await (kind === 'deliveries' ? get(`${path}/deliveries`, { limit }, { signal }) : get(`${path}/heads`, { kind, limit }, { signal }))]))
    return { repository, ...Object.fromEntries(pages) }
  }
  /** @type {{value: any, isGone: boolean, refresh: () => void, close: () => void}} */
  const known = watched(frame, load, CHANGES)

  const remove = () => confirm(inText`Remove ${name}`,
    'Pushes will start no more runs, and unfinished runs cannot check out or report. Its webhook, settings, schedules and caches are deleted. '
    + 'Its runs and its code remain. No followed pattern adds it again. If you add it later, bind its secrets and environments again.',
    'Remove repository', async () => {
      const removed = await frame.act(inText`Removed ${name}`, 'DELETE', path)
      if (removed) showWarnings('The repository is removed', removed.warnings, () => go(address('repositories')))
    })

  /** @param {string} title @param {string} kind @param {string[]} columns @param {unknown[]} rows */
  const part = (title, kind, columns, rows) => {
    const showMore = () => {
      limits[kind] = Math.min(SHOWN_MAX, 5 * limits[kind])
      known.refresh()
    }
    return h('section', { key: kind, class: 'heads', 'aria-label': title }, h('h2', {}, title),
      rows.length ? table(columns, rows) : empty(null, h('p', {}, 'None.')),
      known.value[kind].next && h('p', { class: 'quiet' }, limits[kind] < SHOWN_MAX ? h('button', { on: { click: showMore } }, 'Show more') : 'Older entries are not shown.'))
  }
  /** @param {string} title @param {string} kind @param {string} column @param {Head[]} heads */
  const headPart = (title, kind, column, heads = known.value[kind].items) =>
    part(title, kind, ['State', column, 'Commit', 'Runs', 'Updated'], heads.map((head) => headRow(name, head, frame)))

  return {
    title: name,
    keys: {
      j: { does: 'next branch, pull request or tag', run: () => focusNext(1, '.name a') },
      k: { does: 'previous branch, pull request or tag', run: () => focusNext(-1, '.name a') },
      f: { does: 'next failure', run: () => focusNext(1, '.how .is-failed') || frame.say('No failures on this page') },
    },
    close: known.close,
    view() {
      if (known.isGone) return [h('h1', {}, 'Repository not found'), h('p', {}, link(address('repositories'), 'All repositories'))]
      if (!known.value) return h('p', { class: 'quiet' }, 'Loading …')
      const { repository, branch, deliveries } = known.value
      const { head } = repository
      const others = branch.items.filter((/** @type {Head} */ one) => one.ref !== head?.ref)
      return [
        h('div', { class: 'title' }, h('h1', {}, h('bdi', {}, name)), h('div', { class: 'actions' },
          may('admin') && repository.forge && repository.poll_s && h('button', { key: 'repair', on: { click: () => repairWebhook(frame, repository) } }, 'Repair webhook'),
          may('admin') && h('button', { on: { click: remove } }, 'Remove'),
          link(address('runs', { repository: name }), 'View runs', { class: 'button' }), link(address('start'), 'Start a run', { class: 'button main' }))),
        problemOf(repository), stopped(repository),
        repository.suspended_branches?.map((/** @type {{branch: string, reason: string}} */ one) => h('p', { class: 'is-failed' },
          h('bdi', {}, `${one.branch ? `The branch ${one.branch}` : 'The repository'} is suspended: ${one.reason}. An admin can renew it with `), h('code', {}, 'pistage repo renew'))),
        repository.suspended?.map((/** @type {{secret: string, reason: string}} */ { secret, reason }) => h('p', { class: 'is-failed' }, h('bdi', {}, `The secret ${secret} is suspended: ${reason}`))),
        repository.unposted.map(unposted),
        repository.unposted_comments?.map(unpostedComment),
        headPart('Branches', 'branch', 'Branch', head ? [head, ...others] : others),
        repository.forge && headPart('Open pull requests', 'pull_request', 'Pull request'),
        headPart('Tags', 'tag', 'Tag'),
        part('Events', 'deliveries', ['Ref', 'Commit', 'Result', 'Received'], deliveries.items.map(deliveryRow)),
        about(repository),
      ]
    },
  }
}

/** @param {string} repository @param {Head} head @param {Frame} frame */
function headRow(repository, head, frame) {
  const pull = head.pull_request
  const runs = address('runs', { repository, [head.kind]: head.name })
  return h('tr', { key: head.ref },
    h('td', { class: 'how' }, stateOf(head)),
    h('td', { class: 'name' }, link(runs, h('bdi', {}, pull?.title || head.name)), ' ', pull && pullLink(pull),
      pull && h('span', { class: 'reason' }, mergeOf(pull))),
    h('td', {}, commitOfHead(head)),
    h('td', {}, runsOf(head)),
    h('td', {}, h('div', { class: 'moved' }, since(head.moved_at),
      head.badge && h('button', { 'aria-label': inText`Badge for ${head.name}`, on: { click: () => showBadge(head, runs, frame) } }, 'Badge'))))
}

/** @param {Delivery} one */
const deliveryRow = (one) => h('tr', { key: one.number },
  h('td', { class: 'name' }, one.kind && h('bdi', {}, (PREFIXES[one.kind] ?? '') + one.name), h('span', { class: 'reason' }, one.cause)),
  h('td', {}, one.commit && commitOfHead(one)),
  h('td', {}, runsOf(one), one.reason && h('span', { class: 'reason' }, h('bdi', {}, said(one.reason)))),
  h('td', {}, since(one.at)))

/** @param {any} repository */
const about = (repository) => h('section', { class: 'heads sheet', 'aria-label': 'Settings' }, h('h2', {}, 'Settings'), facts([
  ['URL', outside(repository.page_url, h('code', {}, repository.url))],
  ['Git provider', repository.forge && h('bdi', {}, repository.forge)],
  ['Polling', repository.poll_s && `every ${duration(repository.poll_s * 1000)}`],
  ['Fork pull requests', repository.forge && (FORKS[repository.forks] ?? repository.forks)],
  ['Untrusted branches', repository.untrusted_branches?.map(apart).join(', ')],
  ['Untrusted authors', repository.untrusted_authors?.map(apart).join(', ')],
  ['Provider tokens may write', repository.token_write?.join(', ')],
  ['Branches with write tokens', repository.token_branches?.map(apart).join(', ')],
  ['Tags with write tokens', repository.token_tags?.map(apart).join(', ')],
  ['Default branch reuses', repository.reuse_merged ? 'results of merged pull requests' : undefined],
  ['Second approval', repository.waive_second_approval ? 'waived, unless the project is strict' : undefined],
  ['Comments', repository.comments ? 'one on each pull request' : undefined],
  ['Added', [inParts`by ${personOf(repository.owner)}, `, time(repository.created_at)]],
]))

/** @param {Head} head @param {string} runs The URL that the badge links to. @param {Frame} frame */
function showBadge({ name, badge }, runs, frame) {
  if (!badge) return
  const top = badge.url?.slice(0, -badge.path.length) ?? location.origin + base
  dialog.open(inText`Badge for ${name}`, () => [
    h('p', {}, h('img', { src: base + badge.path, alt: 'Status badge' })),
    h('p', {}, 'Paste this Markdown into a README. Anyone with the URL can see the branch’s status without logging in. Add ', h('code', {}, '&file=ci'), ' to show a single pipeline file.'),
    once(`[![pistage](${top}${badge.path})](${top}${runs.slice(base.length)})`, frame),
  ])
}
