// Secrets: who may use each, and a form that sets them. No answer of the API has a value, and the page keeps none.

import { may } from '../access.js'
import { get } from '../api.js'
import { confirm, dialog } from '../dialog.js'
import { h } from '../dom.js'
import { inText } from '../marks.js'
import { empty } from '../pieces.js'
import { address, link } from '../router.js'
import { personOf } from '../run/starter.js'
import { table } from '../table.js'
import { since } from '../time.js'
import { watched } from '../watched.js'

const MASKED_CHARS = 8 // shorter ones are not masked in output

export function open(place, frame) {
  const secrets = watched(frame, allSecrets, ['secret'])
  const change = async (method, secret, body, said) => {
    if (!await frame.act(said, method, `/secrets/${encodeURIComponent(secret.name)}`, body, { environment_id: secret.environment_ids?.[0] })) return false
    dialog.close()
    secrets.refresh()
    return true
  }
  const remove = (secret) => confirm(inText`Remove ${titleOf(secret)}`, 'Steps that use this secret will fail until the secret is added again.', 'Remove secret',
    () => change('DELETE', secret, undefined, inText`Removed ${titleOf(secret)}`))
  return {
    title: 'Secrets',
    close: secrets.close,
    view: () => [
      h('div', { class: 'title' }, h('h1', {}, 'Secrets'), may('editor') && h('button', { class: 'main', on: { click: () => edit(null, change) } }, 'Add a secret')),
      secrets.value?.length === 0 && empty('No secrets',
        h('p', {}, may('editor') && 'Add a secret here first. ', 'A step uses a secret with ', h('code', {}, 'secrets: {VARIABLE: NAME}'), '. Stored values are never shown.')),
      secrets.value?.length > 0 && table(['Secret', 'Available to', 'Updated', ''], secrets.value.map((secret) => row(secret, change, remove))),
    ],
  }
}

// Each environment can have its own value of a secret, and each value has a row.
const titleOf = ({ name, environments }) => (environments?.length ? `${name} for ${environments.join(', ')}` : name)

async function allSecrets(signal) {
  const found = []
  for (let cursor = ''; cursor !== null;) {
    const { items, next } = await get('/secrets', { limit: 500, cursor }, { signal })
    found.push(...items)
    cursor = next
  }
  return found
}

const row = (secret, change, remove) => h('tr', { key: `${secret.name} ${secret.environment_ids}` },
  h('td', { class: 'name' }, h('code', {}, secret.name)),
  h('td', { 'data-name': 'available to' }, users(secret), secret.suspended?.map(({ repository, reason }) => h('p', { class: 'is-failed' }, inText`Suspended for ${repository}: ${reason}`))),
  h('td', { 'data-name': 'updated' }, since(secret.at), h('span', { class: 'reason' }, inText`by ${personOf(secret.owner)}`)),
  h('td', {}, may('editor') && h('div', { class: 'actions' },
    may('admin') && secret.suspended?.length > 0 && h('button', { 'aria-label': `Renew ${titleOf(secret)}`, on: { click: () => renew(secret, change) } }, 'Renew'),
    (may('admin') || !secret.source) && h('button', { 'aria-label': `Edit ${titleOf(secret)}`, on: { click: () => edit(secret, change) } }, 'Edit'),
    (may('admin') || !hasRule(secret)) && h('button', { 'aria-label': `Remove ${titleOf(secret)}`, on: { click: () => remove(secret) } }, 'Remove'))))

const renew = (secret, change) => confirm(inText`Renew ${titleOf(secret)}`, 'The secret becomes available to the repositories and branches that currently have these names. Make sure that they are protected.',
  'Renew secret', () => change('PUT', secret, { repositories: secret.repositories }, inText`Renewed ${titleOf(secret)}`))

const hasRule = (secret) => secret.untrusted || secret.source || [secret.actions, secret.agents, secret.approved_by, secret.repositories, secret.environments].some((part) => part?.length)

// Who may use it, in words.
function users({ actions, agents, untrusted, approved_by: approvers = [], repositories = [], branches = [], tags = [], environments = [] }) {
  const each = (names, view) => names.flatMap((name, at) => [at > 0 && ', ', view(name)])
  return [
    environments.length > 0 && ['deployments to ', each(environments, (name) => h('span', { class: 'label' }, name)), actions.length > 0 && ', '],
    actions.length ? ['steps of ', each(actions, (name) => link(address(['actions', name]), name))] : !environments.length && 'all runs',
    repositories.length > 0 && [' in ', each(repositories, (name) => h('span', { class: 'label' }, name))],
    branches.length > 0 && [' on branch ', each(branches, (pattern) => h('span', { class: 'label' }, pattern))],
    tags.length > 0 && [branches.length ? ' or tag ' : ' on tag ', each(tags, (pattern) => h('span', { class: 'label' }, pattern))],
    agents.length > 0 && [' on agents with ', each(agents, (label) => h('span', { class: 'label' }, label))],
    approvers.length > 0 && [', if approved by one of ', each(approvers, (who) => h('span', { class: 'label' }, who))],
    untrusted && ', including untrusted runs',
  ]
}

const linesOf = (text) => text.split('\n').map((line) => line.trim()).filter(Boolean)
// A line is copied with its end more often than not. What has several lines, such as a key, keeps them all.
const withoutEnd = (text) => (text.indexOf('\n') === text.length - 1 ? text.slice(0, -1) : text)

// Set a secret, or change what is known of one: then a value that is left out stays.
function edit(secret, change) {
  const submit = async (event) => {
    event.preventDefault()
    const { secretName, value, actions, agents, approvers, untrusted } = event.target.elements
    const name = secretName.value.trim()
    const text = withoutEnd(value.value)
    const body = may('admin') ? { actions: linesOf(actions.value), agents: linesOf(agents.value), untrusted: untrusted.checked } : {}
    // Left out while it says nothing: older masters do not know the key.
    if (approvers?.value.trim() || (approvers && secret?.approved_by?.length)) body.approved_by = linesOf(approvers.value)
    // Only what was changed: a new value must not bind the secret to a repository that was added again under its name.
    for (const key of may('admin') ? ['environments', 'repositories', 'branches', 'tags'] : []) {
      const items = linesOf(event.target.elements[key].value)
      if (items.join('\n') !== (secret?.[key] ?? []).join('\n')) body[key] = items
    }
    const isShort = text && text.trim().length < MASKED_CHARS
    const said = isShort ? `Saved ${name}. The value is shorter than ${MASKED_CHARS} characters, so it is not masked in logs` : `Saved ${name}`
    if (await change('PUT', secret ?? { name }, text ? { ...body, value: text } : body, said)) value.value = ''
  }
  const lines = (name, text, values, placeholder) => h('label', {}, text, h('textarea', { name, rows: 2, placeholder, value: values?.join('\n') ?? '' }))
  dialog.open(secret ? `Edit ${titleOf(secret)}` : 'Add a secret', () => h('form', { class: 'fields', autocomplete: 'off', on: { submit } },
    h('label', {}, 'Name', h('input', { name: 'secretName', required: true, value: secret?.name, readonly: Boolean(secret), spellcheck: 'false' })),
    h('label', {}, 'Value', h('textarea', {
      name: 'value', class: 'unread', rows: 2, required: !secret || !may('admin'), autocomplete: 'off', autocapitalize: 'off', spellcheck: 'false',
      placeholder: secret && may('admin') ? 'leave empty to keep the current value' : null,
    })),
    may('admin') ? [
      lines('environments', 'Restrict to deployments to environments (one per line)', secret?.environments, 'such as production'),
      lines('actions', 'Restrict to actions (one per line)', secret?.actions, 'all runs'),
      lines('repositories', 'Restrict to repositories (one per line)', secret?.repositories, 'such as shop/prices'),
      lines('branches', 'Restrict to branches of these repositories (one per line)', secret?.branches, 'such as main or release/*'),
      lines('tags', 'Or to tags (one per line)', secret?.tags, 'such as v*'),
      lines('agents', 'Restrict to agents with labels (one per line)', secret?.agents, 'such as zone=prod'),
      lines('approvers', 'Require approval by any of (one per line)', secret?.approved_by, 'such as ada, role:admin or group:ops'),
      h('label', { class: 'check' }, h('input', { type: 'checkbox', name: 'untrusted', checked: secret?.untrusted }), 'Allow in untrusted runs'),
    ] : h('p', { class: 'hint' }, 'Only a project admin can restrict access to this secret.'),
    h('button', { class: 'main' }, 'Save')))
}
