// @ts-check
// Shows a remedy of the server as a link or a button. `pistage/remedies.py` declares the codes, and words them for terminals.

import { may } from './access.js'
import { h } from './dom.js'
import { inText } from './marks.js'
import { renewalButton } from './repositories/renewal.js'
import { address, link, mayOpen, pathOf } from './router.js'
import { said } from './said.js'
import { outsideTakeoverButton, takeoverButton } from './takeover.js'

/**
 * @typedef {{code: string, [field: string]: any}} Remedy
 * @typedef {(remedy: Remedy) => unknown} RemedyView Returns nodes, or null to show the remedy's hint.
 */

/** @type {Record<string, RemedyView>} */
const VIEWS = {
  add_agent: () => linkOrAsk(address('agents'), 'Add an agent', 'Ask a cluster administrator to add an agent.'),
  add_secret({ secret, repository, environment, branch, tag }) {
    const place = environment || repository
    const what = place ? `a value of ${secret} for ${place}` : `the secret ${secret}`
    if (!may(place ? 'admin' : 'editor')) return `Ask ${place ? 'a project admin' : 'an editor'} to add ${what}.`
    return link(address('secrets', { add: secret, repository, environment, branch, tag }), `Add ${what}`, {})
  },
  bind_secret({ secret, repository, branch, tag }) {
    if (!may('admin')) return `Ask a project admin to allow ${secret} in ${repository}.`
    return link(address('secrets', { bind: secret, repository, branch, tag }), `Allow ${secret} in ${repository}`, {})
  },
  renew_secret({ secret }) {
    if (!may('admin')) return `If it is the same repository, ask a project admin to renew ${secret}.`
    return link(address('secrets'), `If it is the same repository, renew ${secret}`, {})
  },
  renew_suspended({ repository, branch, secret }) {
    if (!may('admin')) return 'Ask a project admin to check its protection, and to renew it.'
    return secret ? ['Check its protection, then ', link(address('secrets'), `renew ${secret}`, {}), '.'] : renewalButton(repository, branch)
  },
  separate_secret: ({ kind }) => (may('admin')
    ? `Enter the ${kind} that gets this value, or choose another name.`
    : `Ask a project admin to add a value for your ${kind}, or choose another name.`),
  name_repository: () => 'Fill in the field “Used by the repository”.',
  add_repository: () => ['Correct the field “Used by the repository”, or ', link(address('repositories'), 'add the repository', {}), ' first.'],
  set_environment_rule({ environment, repository, is_new: isNew }) {
    if (!may('admin')) return `Ask a project admin to set a rule for ${environment}.`
    if (!isNew) return link(address(['environments', environment], { repository }), `Set a rule for ${environment}`, {})
    return ['Correct the name, or ', link(address('environments', { add: environment, repository }), `create ${environment}`, {}), ' first.']
  },
  trust_provider_ca: () => (may('operator')
    ? 'Paste its CA certificate under “Private certificate authority” when you add the provider or replace its tokens.'
    : 'Ask a cluster administrator to add the CA certificate of the Git provider.'),
  reconnect_provider: ({ provider }) => toProvider(provider, 'Replace tokens', 'Ask a cluster administrator to reconnect the Git provider.'),
  repair_webhook: ({ repository }) => (may('admin')
    ? link(address(['repositories', repository]), 'Repair the webhook', {})
    : 'A project admin can repair the webhook.'),
  add_approver: ({ groups, role }) => (groups.length > 0 ? null : link(address('members'), `Add an approver with the ${role} role`, {})),
  allow_account_login: () => link(address('accounts'), 'Allow login with your account', {}),
  change_approve_key: () => null, // the hint names the keys of the pipeline file
  change_environment_approvers: ({ environment, repository }) => toEnvironment({ environment, repository }, 'Change the environment’s approvers'),
  change_secret_approvers: ({ secret }) => link(address('secrets'), ['Change the approvers of the secret ', h('bdi', {}, secret)], {}),
  retry_as_other_user: ({ approver, retrier, run, run_id: runId }) => [
    inText`${approver} is excluded only for having retried, and can approve if ${retrier} retries `,
    link(address(['runs', runId]), h('bdi', {}, run), {}), ' instead. Cancel this run first.'],
  let_through({ environment, repository, needs_admin: needsAdmin }) {
    const whoever = may(needsAdmin ? 'admin' : 'runner') ? 'Let it' : `Ask ${needsAdmin ? 'a project admin' : 'a runner'} to let it`
    return toEnvironment({ environment, repository }, whoever + inText` through on the page of ${environment}`)
  },
  change_environment_rule: ({ environment, repository }) => ['Deploy from there, or ', may('admin') ? '' : 'ask a project admin to ',
    toEnvironment({ environment, repository }, inText`change the rule of ${environment}`), '.'],
  renew_environment_rule: ({ environment, repository }) => ['If it is the same repository, ', may('admin') ? '' : 'ask a project admin to ',
    toEnvironment({ environment, repository }, inText`save the rule of ${environment} again`), '.'],
  link_own_account: () => link(address('accounts'), 'Link your account', {}),
  link_pusher: ({ login }) => ['If the account ', h('bdi', {}, login), ' is yours, ', link(address('accounts', { next: pathOf(location) + location.search }), 'link your account', {}), '.'],
  unlink_account: () => linkOrAsk(address('users'), 'Unlink the account from that user', 'Ask a cluster administrator to unlink the account from that user.'),
  enable_setting: () => null, // only the agent's machine can grant a permission, and the hint names the line and the file
  replace_provider_ca: ({ provider }) => toProvider(provider, 'Reconnect with the new CA', 'Ask a cluster administrator to replace it.'),
  // What these replace was set up on a machine or with a command, so their hints are shown.
  renew_certificate: () => null,
  replace_join_token: () => null,
  replace_repository_ca: () => null,
  replace_vault_token: () => null,
  replace_token: ({ is_own: isOwn }) => (isOwn ? link(address('tokens'), 'Create a new token, and revoke this one', {}) : null),
  take_over: ({ kind, name }) => (may('admin') ? takeoverButton(kind, name) : 'Ask a project admin to take it over.'),
  take_over_or_remove: ({ repository, user }) => (may('admin')
    ? outsideTakeoverButton(repository, user)
    : 'Ask a project admin to remove it or take it over.'),
  set_up_again: ({ kind }) => (kind === 'token'
    ? linkOrAsk(address('tokens'), 'Create a new token', 'Ask a project admin to create a new token.')
    : 'An editor can add a channel with the same name on the Triggers page.'),
}

/**
 * Render what the user can do. A hint without a remedy, or with a code that this console does not know, is shown whole.
 * @param {Remedy | null | undefined} remedy @param {string | null | undefined} hint
 */
export function remedyView(remedy, hint) {
  const view = remedy && Object.hasOwn(VIEWS, remedy.code) ? VIEWS[remedy.code](remedy) : null
  return view ?? (hint ? said(hint) : null)
}

/**
 * Link to the page of an environment. `repository` selects among those with the same name.
 * @param {{environment: string, repository: string}} place @param {string} label
 */
function toEnvironment({ environment, repository }, label) {
  return link(address(['environments', environment], { repository }), label, {})
}

/**
 * Link to the form that reconnects a Git provider, which only a cluster administrator may use.
 * @param {string} provider @param {string} label @param {string} otherwise
 */
function toProvider(provider, label, otherwise) {
  return may('operator') ? link(address('repositories', { reconnect: provider }), label, {}) : otherwise
}

/**
 * Link to a page, or say whom to ask if the user may not open it.
 * @param {string} to @param {string} label @param {string} otherwise
 */
function linkOrAsk(to, label, otherwise) {
  return mayOpen(to) ? link(to, label, {}) : otherwise
}
