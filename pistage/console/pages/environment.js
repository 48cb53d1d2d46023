// @ts-check
// The page of an environment: its current deployment, who may deploy, its history, freezes and rollbacks.

import { may } from '../access.js'
import { get } from '../api.js'
import { confirm, dialog } from '../dialog.js'
import { h } from '../dom.js'
import { markOf, peopleOf, runOf, summaryOf, timeOf, versionOf } from '../environments/deployments.js'
import { askRule } from '../environments/rule.js'
import { ask } from '../listed.js'
import { inText } from '../marks.js'
import { empty } from '../pieces.js'
import { address, go, link } from '../router.js'
import { outside } from '../run/git.js'
import { nameOf } from '../run/name.js'
import { personOf } from '../run/starter.js'
import { said } from '../said.js'
import { facts, table } from '../table.js'
import { watched } from '../watched.js'

/**
 * @typedef {import('../environments/deployments.js').Deployment} Deployment
 * @typedef {{repositories: string[], branches: string[], tags: string[]}} Rule
 * @typedef {object} Environment As in the API.
 * @property {string} name
 * @property {string} scope
 * @property {Rule?} rule
 * @property {string[]} [approved_by]
 * @property {string[]} [removed_repositories]
 * @property {{reason: string, by: string}?} freeze
 * @property {{kind: string, reason: string}[]} [pauses]
 * @property {string} [url]
 * @property {boolean} is_retired
 * @property {Deployment?} current
 * @property {Deployment?} last_success
 * @property {Deployment?} rollback_to
 * @property {Deployment[]} [rollback_choices]
 * @property {Deployment[]} history
 */

/** @param {{path: string[], query: URLSearchParams}} place @param {import('../listed.js').Frame} frame */
export function open({ path: [, name], query }, frame) {
  const selector = query.has('repository') ? { repository: query.get('repository') } : {}
  const path = `/environments/${encodeURIComponent(name)}`
  /** @type {{value: Environment?, isGone: boolean, close: () => void}} */
  const known = watched(frame, (/** @type {AbortSignal} */ signal) => get(path, selector, { signal }), ['run', 'environment'])

  /**
   * Confirm a rollback. The request names the confirmed run, so a newer deployment cannot change the target.
   * @param {Deployment} target
   */
  const rollBack = (target) => confirm(inText`Roll back ${name}`,
    ['Deploy ', nameOf(target), ' ', versionOf(target), ' again, with the artifacts of that run. If the task requires approval, it must be approved again.',
      ' Newer deployments then wait until the environment is resumed.'],
    'Roll back', async () => {
      const run = await frame.act(inText`Rolling back ${name}`, 'POST', `${path}/rollback`, { to: target.run_id }, selector)
      if (run) go(address(['runs', run.id], { task: target.task }))
    })

  const stop = () => confirm(inText`Stop ${name}`, 'Run the task that retires this preview. The next commit of its pull request deploys it again.',
    'Stop', async () => {
      const run = await frame.act(inText`Stopping ${name}`, 'POST', `${path}/stop`, undefined, selector)
      if (run) go(address(['runs', run.id]))
    })

  const askFreeze = () => ask(inText`Freeze ${name}`, () => [
    h('label', {}, 'Reason', h('input', { name: 'reason', required: true })),
    h('p', { class: 'hint' }, 'Deployments wait until the environment is unfrozen. Rollbacks still run.'),
  ], 'Freeze', async (typed) => {
    if (await frame.act(inText`Froze ${name}`, 'PUT', `${path}/freeze`, typed, selector)) dialog.close()
  })
  const unfreeze = () => confirm(inText`Unfreeze ${name}`, 'The newest waiting deployment will proceed, unless another pause holds it back.',
    'Unfreeze', () => frame.act(inText`Unfroze ${name}`, 'DELETE', `${path}/freeze`, undefined, selector))

  /** The request names the pauses that the dialog has shown. @param {Deployment} [one] */
  function resume(one) {
    const [pauses, label] = [known.value?.pauses ?? [], one ? 'Let through' : 'Resume']
    const body = { kinds: pauses.map(({ kind }) => kind), only: one?.run_id }
    confirm(inText`${name} is paused`, ['It is ', h('bdi', {}, pauses.map(({ reason }) => reason).join('; ')), '. ',
      one ? ['Only ', nameOf(one)] : 'The newest waiting deployment', ' will proceed. This replaces no approval.'],
    label, () => frame.act(one ? 'Let the deployment through' : inText`Resumed ${name}`, 'POST', `${path}/resume`, body, selector))
  }
  const mayResume = () => !!known.value?.pauses?.length && known.value.pauses.every(({ kind }) => may(['freeze', 'restore'].includes(kind) ? 'admin' : 'runner'))

  /** @param {Deployment} one @param {Deployment?} current */
  const row = (one, current) => h('tr', { key: one.run_id },
    h('td', {}, markOf(one)),
    h('td', { class: 'name' }, runOf(one), one.reason && h('span', { class: 'reason' }, h('bdi', {}, said(one.reason)))),
    [versionOf, peopleOf, timeOf].map((cell) => h('td', {}, cell(one))),
    h('td', {}, h('div', { class: 'actions' }, may('runner') && one.state === 'succeeded' && !one.is_retirement && one.has_run && one.run_id !== current?.run_id &&
      h('button', { on: { click: () => rollBack(one) } }, `Roll back to #${one.number}`),
    one.state === 'waiting' && mayResume() && h('button', { on: { click: () => resume(one) } }, `Let #${one.number} through`))))

  return {
    title: name,
    close: known.close,
    view() {
      if (known.isGone) return [h('h1', {}, 'Environment not found'), h('p', {}, link(address('environments'), 'All environments'))]
      if (!known.value) return h('p', { class: 'quiet' }, 'Loading …')
      const { scope, url, rule, approved_by: approvers = [], freeze, is_retired: isRetired, current, last_success: success, rollback_to: previous, history } = known.value
      // A running deployment may be the fix, and the previous release the bad one. The user then chooses in the history.
      const isOffered = (/** @type {Deployment} */ one) => one.has_run && !(current?.state === 'running' && current.repository === one.repository)
      const choices = known.value.rollback_choices?.filter(isOffered) ?? []
      const pauses = known.value.pauses?.filter(({ kind }) => kind !== 'freeze') ?? []
      return [
        h('div', { class: 'title' }, h('h1', {}, h('bdi', {}, name)), h('div', { class: 'actions' },
          may('admin') && h('button', { on: { click: () => known.value && askRule(frame, known.value) } }, 'Edit rule'),
          may('admin') && h('button', { on: { click: freeze ? unfreeze : askFreeze } }, freeze ? 'Unfreeze' : 'Freeze'),
          pauses.length > 0 && mayResume() && h('button', { on: { click: () => resume() } }, 'Resume'),
          may('runner') && name.startsWith('review/') && current && !isRetired && h('button', { on: { click: stop } }, 'Stop'),
          may('runner') && previous && isOffered(previous) && h('button', { on: { click: () => rollBack(previous) } }, 'Roll back'),
          may('runner') && choices.map((one) => h('button', { on: { click: () => rollBack(one) } }, 'Roll back ', h('bdi', {}, `${one.name}/${one.task}`))))),
        known.value.removed_repositories?.map(removedNote),
        h('section', { class: 'sheet', 'aria-label': 'Current deployment' }, facts([
          ['Frozen', freeze && [h('bdi', {}, freeze.reason), ' (', h('bdi', {}, personOf(freeze.by)), ')']],
          ['Paused', pauses.length > 0 && h('bdi', {}, pauses.map(({ reason }) => reason).join('; '))],
          [isRetired ? 'Retired' : 'Deployed', current ? summaryOf(current) : 'nothing yet'],
          [isRetired ? 'Retired by' : 'Deployed by', current && peopleOf(current)],
          ['Address', url && outside(url, h('bdi', {}, url))],
          ['Started', current && timeOf(current)],
          ['Last success', success && success.run_id !== current?.run_id && summaryOf(success)],
          ['Belongs to', scope ? h('bdi', {}, scope) : 'the whole project'],
          ['Who may deploy', ruleOf(rule)],
          ['Approvers', approvers.length > 0 && approvers.map((one) => [h('bdi', { class: 'label' }, one), ' '])],
        ])),
        h('section', { class: 'heads deployments', 'aria-label': 'History' }, h('h2', {}, 'History'), history.length > 0
          ? table(['State', 'Run', 'Commit', 'Deployed by', 'Started', ''], history.map((one) => row(one, current)))
          : empty(null, h('p', {}, 'None.'))),
      ]
    },
  }
}

/** @param {string} repository */
function removedNote(repository) {
  return h('p', { key: repository, class: 'callout is-failure' },
    inText`The rule names an earlier repository ${repository}, which was removed. `,
    'A repository that is added under that name cannot deploy until ',
    may('admin') ? 'you select Edit rule and save the rule again.' : 'a project admin saves the rule again.')
}

/** @param {Rule?} rule */
function ruleOf(rule) {
  if (!rule) return 'No rule. Once a default branch has deployed here, only that branch and its tags may deploy.'
  /** @param {string} word @param {string[]} names */
  const part = (word, names) => names.length > 0 && [word, ' ', names.map((one) => h('bdi', { class: 'label' }, one)), ' ']
  return [part('Repositories', rule.repositories), part('branches', rule.branches), part('tags', rule.tags)]
}
