// @ts-check
// The dialog that sets the rule of an environment, as `pistage environment set` does.

import { get } from '../api.js'
import { createIf } from '../create.js'
import { dialog } from '../dialog.js'
import { h } from '../dom.js'
import { ask } from '../listed.js'
import { inText } from '../marks.js'
import { address, go } from '../router.js'
import { showWarnings } from '../warnings.js'

const SUBMITTED = '(submitted)' // the scope of an environment that no repository has used
const LISTS = [
  ['repositories', 'Repositories', 'such as shop/prices'],
  ['branches', 'Branches', 'such as main or release/*'],
  ['tags', 'Tags', 'such as v*'],
  ['approved_by', 'Approvers', 'a user, role:ROLE or group:GROUP'],
]

/** @param {{message: string, hint?: string}} warning */
const warningText = ({ message, hint }) => (hint ? `${message}; ${hint}` : message)

/**
 * Edit the rule of `known`, or ask for the name of an environment too.
 * @param {import('../listed.js').Frame} frame @param {import('../pages/environment.js').Environment} [known]
 * @param {{name?: string, repositories?: string[]}} [suggested] What a remedy fills in.
 */
export function askRule(frame, known, suggested = {}) {
  const wasShared = known?.scope === ''
  /** @type {Record<string, string[] | undefined>} */
  const values = { repositories: suggested.repositories, ...known?.rule, approved_by: known?.approved_by }
  ask(known ? inText`Rule of ${known.name}` : 'Set a rule', () => [
    !known && h('label', {}, 'Environment', h('input', { name: 'environment', required: true, value: suggested.name, placeholder: 'such as production' })),
    h('p', { class: 'hint' }, 'Name who may deploy and approve, one per line. ',
      'Whoever pushes or merges a commit cannot approve its deployment, so name at least two approvers or a role. ',
      known && 'Empty all fields to remove the rule.'),
    LISTS.map(([name, label, placeholder]) => h('label', {}, label,
      h('textarea', { name, rows: 2, placeholder, spellcheck: 'false', required: !known && name === 'repositories', value: values[name]?.join('\n') ?? '' }))),
    h('label', { class: 'check' }, h('input', { type: 'checkbox', name: 'shared', checked: wasShared }), 'Shared in the project (always, with several repositories)'),
  ], 'Save rule', async (typed) => {
    const name = known?.name ?? typed.environment
    const rule = Object.fromEntries(LISTS.map(([key]) => [key, typed[key].split('\n').map((one) => one.trim()).filter(Boolean)]))
    const isShared = 'shared' in typed
    // Naming the owner keeps the rule from reaching another repository's environment of the same name.
    const selector = known?.scope && (known.scope !== SUBMITTED || !rule.repositories.length) ? { repository: known.scope } : {}
    if (known?.scope === SUBMITTED && rule.repositories.length === 1) {
      const other = await get(`/environments/${encodeURIComponent(name)}`, { repository: rule.repositories[0] }).catch((error) => error)
      if (other instanceof Error && /** @type {any} */ (other).code !== 'not_found') return frame.miss(other)
      if (other.scope === rule.repositories[0]) return frame.miss(new Error(inText`${other.scope} has its own ${name}: edit the rule there`))
    }
    const saved = await frame.act(inText`Saved the rule of ${name}`, 'PUT', `/environments/${encodeURIComponent(name)}`,
      { ...(known ? changesOf(known, rule) : rule), shared: isShared === wasShared ? null : isShared }, selector, createIf(!known))
    if (!saved) return
    dialog.close()
    showWarnings('The rule is saved', saved.warnings?.map(warningText), () => {
      if (saved.scope !== known?.scope) go(address(['environments', name], { repository: saved.scope }))
    })
  })
}

/**
 * Return the lists of `rule` that the user has edited, so that saving undoes no change that someone else has made since.
 * @param {import('../pages/environment.js').Environment} known @param {Record<string, string[]>} rule
 */
function changesOf(known, rule) {
  if (!rule.repositories.length) return rule // the master then refuses lists that are left, instead of removing them
  /** @type {Record<string, string[] | undefined>} */
  const stored = { ...known.rule, approved_by: known.approved_by }
  const isEdited = (/** @type {string} */ key) => rule[key].join('\n') !== (stored[key] ?? []).join('\n')
  return {
    ...((isEdited('repositories') || known.removed_repositories?.length) && { repositories: rule.repositories }),
    ...((isEdited('branches') || isEdited('tags')) && { branches: rule.branches, tags: rule.tags }), // they are one list
    ...(isEdited('approved_by') && { approved_by: rule.approved_by }),
  }
}
