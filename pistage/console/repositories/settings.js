// @ts-check
// The settings of a repository: the section that shows them, and the dialogs that change them or repair the webhook.

import { may } from '../access.js'
import { send } from '../api.js'
import { dialog } from '../dialog.js'
import { h, inParts } from '../dom.js'
import { ask } from '../listed.js'
import { apart, inText } from '../marks.js'
import { errorView } from '../notices.js'
import { outside } from '../run/git.js'
import { personOf } from '../run/starter.js'
import { facts } from '../table.js'
import { duration, time } from '../time.js'
import { webhookProblems } from './adding.js'
import { checkbox, field, warning, WORDS } from './fields.js'

/**
 * @typedef {import('../listed.js').Frame} Frame
 * @typedef {Record<string, any>} Repository As in the API.
 * @typedef {{hook: import('./adding.js').Hook?, warnings: string[]}} Changed
 */

/** @type {Record<string, string>} */
const FORKS = { approve: 'run after a member approves the commit', run: 'run immediately as untrusted', ignore: 'ignored' }
/** @type {Record<string, string>} */
const WEBHOOK = { confirmed: 'delivers', unconfirmed: 'not confirmed yet', missed: 'missed a push', due: 'being renewed' }
const LISTS = ['untrusted_branches', 'untrusted_authors', 'token_write', 'token_branches', 'token_tags']
const FLAGS = ['comments', 'reuse_merged', 'waive_second_approval']

/** @param {Repository} repository */
const routeOf = ({ name }) => `/repositories/${encodeURIComponent(name)}/settings`

/** @param {Repository} repository */
export const mayChange = ({ forge }) => may(forge ? 'admin' : 'operator')

/** @param {Repository} repository @param {unknown[]} buttons */
export const settingsView = (repository, buttons) => h('section', { key: 'settings', class: 'heads sheet', 'aria-label': 'Settings' },
  h('div', { class: 'title' }, h('h2', {}, 'Settings'), h('div', { class: 'actions' }, buttons)),
  facts([
    ['URL', outside(repository.page_url, h('code', {}, repository.url))],
    ['Git provider', repository.forge && h('bdi', {}, repository.forge)],
    ['Webhook', repository.webhook && (WEBHOOK[repository.webhook] ?? repository.webhook)],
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

/**
 * Ask for a repository's settings, and send only those that the user has changed.
 * @param {Frame} frame @param {Repository} repository
 */
export function askSettings(frame, repository) {
  const { forge } = repository
  /** @param {string} label @param {string} name @param {string} placeholder */
  const list = (label, name, placeholder) => field(label, name, { value: textOf(repository[name]), placeholder })
  /** @param {string} label @param {string} name */
  const flag = (label, name) => checkbox(label, name, repository[name])
  ask(inText`Settings of ${repository.name}`, () => [
    forge && [
      flag('Comment on pull requests with their results', 'comments'),
      h('label', { key: 'forks' }, 'Pull requests from forks',
        h('select', { name: 'forks', value: repository.forks }, Object.entries(FORKS).map(([value, label]) => h('option', { value }, label)))),
    ],
    list('Untrusted branches', 'untrusted_branches', 'such as try/* bot/**'),
    forge && list('Untrusted authors', 'untrusted_authors', 'user names at the Git provider'),
    field('Poll every (seconds)', 'poll_s', {
      type: 'number', min: 1, max: 86400, step: 'any', required: !forge, value: intervalOf(repository), placeholder: forge && 'empty: use a webhook',
    }),
    h('details', { key: 'more' }, h('summary', {}, 'Provider tokens, reuse and approvals'),
      forge && [
        list('Provider tokens may write', 'token_write', 'such as contents issues'),
        list('Branches with write tokens', 'token_branches', 'such as main'),
        list('Tags with write tokens', 'token_tags', 'such as v*'),
        flag('Reuse the results of merged pull requests on the default branch', 'reuse_merged'),
      ],
      flag('Accept one approver for an unknown pusher, unless the project is strict', 'waive_second_approval')),
  ], 'Save', async (typed) => {
    const changed = await frame.act(inText`Saved the settings of ${repository.name}`, 'PUT', routeOf(repository), changesOf(repository, typed))
    if (!changed) return
    if (changed.warnings.length || isUnconfirmed(changed)) dialog.open('The settings are saved', () => outcomeView(changed))
    else dialog.close()
  })
}

/**
 * Create a repository's webhook again, and show whether a test delivery arrives.
 * @param {Repository} repository
 */
export async function repairWebhook(repository) {
  const title = 'Repair the webhook'
  dialog.open(title, () => h('p', { role: 'status' }, 'Waiting for a test delivery …'))
  try {
    const changed = await send('PUT', routeOf(repository), { webhook: true })
    dialog.open(title, () => outcomeView(changed))
  } catch (error) {
    dialog.open(title, () => errorView(error))
  }
}

/** @param {Changed} changed */
const isUnconfirmed = ({ hook }) => Boolean(hook && !hook.has_arrived)

/** @param {Changed} changed */
function outcomeText({ hook }) {
  if (!hook) return 'The repository is updated.'
  return hook.has_arrived ? 'A delivery has arrived, so the webhook works.' : 'No delivery has arrived, so the webhook is still unconfirmed.'
}

/** @param {Changed} changed */
const outcomeView = (changed) => [
  h('p', { role: 'status' }, outcomeText(changed)),
  changed.hook && isUnconfirmed(changed) && webhookProblems([changed.hook]),
  changed.warnings.map(warning),
]

/** @param {string[] | undefined} items */
const textOf = (items) => (items ?? []).join(' ')

/**
 * Return the interval that a user has chosen. Polling for want of a delivery is no setting.
 * @param {Repository} repository
 */
const intervalOf = ({ webhook, poll_s: seconds }) => (webhook ? '' : String(seconds ?? ''))

/** @param {Repository} repository @param {Record<string, string>} typed */
function changesOf(repository, typed) {
  /** @type {Record<string, unknown>} */
  const changes = {}
  for (const name of LISTS.filter((one) => one in typed && typed[one] !== textOf(repository[one]))) {
    // A stored pattern may contain a comma.
    changes[name] = typed[name].split(/\s+/).flatMap((word) => (repository[name].includes(word) ? word : word.match(WORDS) ?? []))
  }
  const shownFlags = repository.forge ? FLAGS : ['waive_second_approval']
  for (const name of shownFlags.filter((one) => Boolean(typed[one]) !== repository[one])) changes[name] = Boolean(typed[name])
  if (typed.forks && typed.forks !== repository.forks) changes.forks = typed.forks
  if (typed.poll_s !== intervalOf(repository)) Object.assign(changes, typed.poll_s ? { poll_s: Number(typed.poll_s) } : { webhook: true })
  return changes
}
