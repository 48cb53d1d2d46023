// @ts-check
// The page of a repository: its branches, pull requests and tags with their latest runs, and the result of each event.

import { may } from '../access.js'
import { get } from '../api.js'
import { dialog } from '../dialog.js'
import { h } from '../dom.js'
import { inText } from '../marks.js'
import { said } from '../said.js'
import { once } from '../once.js'
import { remedyView } from '../remedies.js'
import { problemView } from '../repositories/fields.js'
import { firstPipeline } from '../repositories/first_pipeline.js'
import { CHANGES, commitOfHead, problemOf, runsOf, stateOf, unposted, unpostedComment } from '../repositories/heads.js'
import { askRemoval } from '../repositories/removal.js'
import { renewalButton } from '../repositories/renewal.js'
import { askSettings, mayChange, repairWebhook, settingsView } from '../repositories/settings.js'
import { address, base, link } from '../router.js'
import { mergeOf } from '../run/commit.js'
import { pullLink } from '../run/git.js'
import { stopped } from '../stops.js'
import { table } from '../table.js'
import { since } from '../time.js'
import { watched } from '../watched.js'
import { focusNext } from './runs.js'

/**
 * @typedef {import('../listed.js').Frame} Frame
 * @typedef {import('../repositories/heads.js').Head} Head
 * @typedef {Pick<Head, 'kind' | 'name' | 'commit' | 'runs'> & {number: number, at: string, cause: string, reason: string}} Delivery
 */

const [SHOWN, SHOWN_MAX] = [20, 500]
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

  const remove = () => askRemoval(name)

  /** @param {string} kind */
  const more = (kind) => {
    const showMore = () => {
      limits[kind] = Math.min(SHOWN_MAX, 5 * limits[kind])
      known.refresh()
    }
    return known.value[kind].next && h('p', { class: 'quiet' }, limits[kind] < SHOWN_MAX ? h('button', { on: { click: showMore } }, 'Show more') : 'Older entries are not shown.')
  }
  /** @param {string} title @param {string} column @param {Head[]} heads @param {unknown} below */
  const headPart = (title, column, heads, below) =>
    part(title, ['State', column, 'Commit', 'Runs', 'Updated'], heads.map((head) => headRow(name, head, frame)), below)

  const refParts = () => {
    const { repository: { head }, branch, pull_request: pulls, tag, deliveries } = known.value
    /** @type {Head[]} */
    const others = branch.items.filter((/** @type {Head} */ one) => one.ref !== head?.ref)
    const active = [...(head ? [head] : []), ...others.filter((one) => one.runs.length > 0)]
    const idle = others.filter((one) => one.runs.length === 0)
    const hasRuns = [active, pulls.items, tag.items, deliveries.items].flat().some((one) => one.runs.length > 0)
    return [
      !hasRuns && known.value.repository.was_read && firstPipeline(known.value.repository),
      headPart('Branches', 'Branch', active, idle.length === 0 && more('branch')),
      headPart('Open pull requests', 'Pull request', pulls.items, more('pull_request')),
      headPart('Idle branches', 'Branch', idle, more('branch')),
      headPart('Tags', 'Tag', tag.items, more('tag')),
      part('Events', ['Ref', 'Commit', 'Result', 'Received'], deliveries.items.map(deliveryRow), more('deliveries')),
    ]
  }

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
      const { repository } = known.value
      /** @type {import('../repositories/fields.js').Problem[]} */
      const problems = repository.problems ?? []
      const repair = may('admin') && repository.forge && h('button', { key: 'repair', on: { click: () => repairWebhook(repository) } }, 'Repair webhook')
      return [
        h('div', { class: 'title' }, h('h1', {}, h('bdi', {}, name)), h('div', { class: 'actions' },
          mayChange(repository) && h('button', { on: { click: () => askSettings(frame, repository) } }, 'Settings'),
          link(address('runs', { repository: name }), 'View runs', { class: 'button' }),
          link(address('start', { repository: name }), 'Start a run', { class: 'button main' }))),
        problemOf(repository), stopped(repository),
        problems.map((one) => problemView(one, isOfWebhook(one) && repair ? repair : undefined)),
        repository.suspended_branches?.map((/** @type {{branch: string, reason: string}} */ one) => h('p', { class: 'is-failed' },
          h('bdi', {}, `${one.branch ? `The branch ${one.branch}` : 'The repository'} is suspended: ${one.reason}.`), ' ',
          may('admin') ? renewalButton(name, one.branch ?? '') : 'A project admin can renew it.')),
        repository.suspended?.map((/** @type {{secret: string, reason: string, hint?: string, remedy?: import('../remedies.js').Remedy}} */ one) => h('p', {},
          h('bdi', { class: 'is-failed' }, `The secret ${one.secret} is suspended here: ${one.reason}.`), ' ', remedyView(one.remedy, one.hint))),
        repository.unposted.map(unposted),
        repository.unposted_comments?.map(unpostedComment),
        refParts(),
        settingsView(repository, [!problems.some(isOfWebhook) && repair, may('admin') && h('button', { key: 'remove', on: { click: remove } }, 'Remove')]),
      ]
    },
  }
}

/** @param {import('../repositories/fields.js').Problem} problem */
const isOfWebhook = ({ remedy }) => remedy?.code === 'repair_webhook'

/** @param {string} title @param {string[]} columns @param {unknown[]} rows @param {unknown} below */
const part = (title, columns, rows, below) => rows.length > 0 && h('section', { key: title, class: 'heads', 'aria-label': title },
  h('h2', {}, title), table(columns, rows), below)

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
