// @ts-check
// The dialogs that add or change a registry login. A login for pushes is the secret push:HOST, and has its restrictions.

import { may } from '../access.js'
import { send } from '../api.js'
import { create } from '../create.js'
import { dialog } from '../dialog.js'
import { h } from '../dom.js'
import { inText } from '../marks.js'
import { savedText, withoutLineEnd } from './form.js'
import { restrictions } from './restrictions.js'
import { PUSH, registryPath, secretPath, selectorOf, titleOf } from './values.js'

/**
 * @typedef {import('./restrictions.js').Lists} Lists
 * @typedef {import('./values.js').Page} Page
 * @typedef {import('./values.js').PullLogin} PullLogin
 * @typedef {import('./values.js').Secret} Secret
 * @typedef {Record<string, HTMLInputElement>} Fields
 * @typedef {{view: () => unknown, save: (fields: Fields) => void}} LoginForm
 */

/** @param {Page} page @param {Lists & {host?: string}} [suggested] What a remedy fills in, for a login for pushes. */
export function addLogin(page, suggested = {}) {
  const forms = { pull: pullForm(page, null), push: pushForm(page, null, suggested) }
  let chosen = suggested.host ? forms.push : forms.pull
  /** @param {LoginForm} form @param {string} label */
  const choice = (form, label) => h('label', { class: 'check' },
    h('input', { type: 'radio', name: 'purpose', checked: form === chosen, on: { change: () => { chosen = form; page.frame.draw() } } }), label)
  openForm('Add a registry login', {
    view: () => [
      credentials({ host: suggested.host ?? '', username: '', isOptional: false }),
      h('div', { key: 'purpose', role: 'radiogroup', 'aria-label': 'Purpose' }, choice(forms.pull, 'Pull images'), choice(forms.push, 'Push images')),
      chosen.view(),
    ],
    save: (fields) => chosen.save(fields),
  })
}

/** @param {Page} page @param {PullLogin} login */
export function editPullLogin(page, login) {
  const { view, save } = pullForm(page, login)
  const known = { host: login.name, username: login.username ?? '', isOptional: false }
  openForm(inText`Edit the login for pulls from ${login.name}`, { view: () => [credentials(known), view()], save })
}

/** @param {Page} page @param {Secret} login @param {Lists} [suggested] */
export function editPushLogin(page, login, suggested = {}) {
  const { view, save } = pushForm(page, login, suggested)
  const known = { host: login.name.slice(PUSH.length), username: '', isOptional: may('admin') }
  openForm(inText`Edit ${titleOf(login)}`, { view: () => [credentials(known), view()], save })
}

/** @param {Page} page @param {PullLogin | null} before @returns {LoginForm} */
function pullForm({ change }, before) {
  return {
    view: () => [
      h('p', { key: 'pulls', class: 'hint' }, 'All trusted runs of the project pull images with this login.'),
      may('admin') && h('label', { key: 'untrusted', class: 'check' },
        h('input', { type: 'checkbox', name: 'untrusted', checked: before?.untrusted }), 'Allow in untrusted runs'),
    ],
    save(fields) {
      const path = registryPath(fields.registry.value.trim())
      const untrusted = may('admin') ? fields.untrusted.checked : Boolean(before?.untrusted)
      const body = { username: fields.username.value.trim(), password: fields.password.value, untrusted }
      change(before ? send('PUT', path, body) : create(path, body), ({ name }) => inText`Saved the login for pulls from ${name}`)
    },
  }
}

/** @param {Page} page @param {Secret | null} before @param {Lists} suggested @returns {LoginForm} */
function pushForm({ frame, change }, before, suggested) {
  const where = restrictions(frame, { before, suggested, isLogin: true })
  return {
    view: where.view,
    save(fields) {
      const username = fields.username.value.trim()
      const password = fields.password.value
      if (username.includes(':')) return frame.fail(new Error('a user name cannot contain a colon'))
      if (Boolean(username) !== Boolean(password)) return frame.fail(new Error('enter both the user name and the password, or neither'))
      const path = secretPath(PUSH + fields.registry.value.trim())
      const body = { ...where.changes(fields), ...(password && { value: `${username}:${password}` }) }
      change(before ? send('PUT', path, body, selectorOf(before)) : create(path, body), (saved) => savedText(saved, ''))
    },
  }
}

/** @param {{host: string, username: string, isOptional: boolean}} known */
function credentials({ host, username, isOptional }) {
  const secretly = { required: !isOptional, placeholder: isOptional ? 'leave empty to keep it' : null, autocapitalize: 'off', spellcheck: 'false' }
  return [
    h('label', { key: 'registry' }, 'Registry',
      h('input', { name: 'registry', required: true, value: host, readonly: Boolean(host), placeholder: 'such as ghcr.io or docker.io', spellcheck: 'false' })),
    h('label', { key: 'username' }, 'User name', h('input', { name: 'username', value: username, ...secretly })),
    // Some registries take a JSON key of several lines.
    h('label', { key: 'password' }, 'Password or token', h('textarea', { name: 'password', class: 'unread', rows: 2, autocomplete: 'off', ...secretly })),
  ]
}

/** @param {string} title @param {LoginForm} form */
function openForm(title, { view, save }) {
  /** @param {{preventDefault: () => void, target: {elements: Fields}}} event */
  function submit(event) {
    event.preventDefault()
    const fields = event.target.elements
    fields.password.value = withoutLineEnd(fields.password.value)
    save(fields)
  }
  dialog.open(title, () => h('form', { class: 'fields', autocomplete: 'off', on: { submit } },
    view(), h('button', { key: 'save', class: 'main' }, 'Save')))
}
