// The way around: a row of links, and the choices that belong to the viewer.

import { may, me, needOf, projects } from './access.js'
import { h } from './dom.js'
import { keyList } from './keys.js'
import { address, go, link, project } from './router.js'
import { loginAddress, logOut, session } from './session.js'
import { settings } from './settings.js'

const SETTINGS = 'Settings' // these pages share a tab
const OWN = 'own' // these stand in the menu of a user

// Path, name and group of each page. `access.js` says for whom it is.
const PLACES = [
  ['runs', 'Runs'], ['repositories', 'Repositories'], ['start', 'Start'], ['approvals', 'Approvals'], ['schedules', 'Schedules'],
  ['actions', 'Actions'], ['triggers', 'Triggers'], ['queues', 'Queues'], ['secrets', 'Secrets'], ['agents', 'Agents'], ['search', 'Search'],
  ['members', 'Members', SETTINGS],
  ['audit', 'Audit', SETTINGS],
  ['users', 'Users', SETTINGS],
  ['projects', 'Projects', SETTINGS],
  ['masters', 'Masters', SETTINGS],
  ['tokens', 'My tokens', OWN],
  ['password', 'Change password', OWN],
]

// Those that this person may open.
export const places = () => PLACES.filter(([path, , group]) => may(needOf({ path: [path] })) && (group !== OWN || has(path)))

// The cluster's token is no user, and one of single sign-on has no password here.
const has = (path) => (path === 'password' ? me().kind === 'local' : me().kind)

const inGroup = (wanted) => places().filter(([, , group]) => group === wanted)
const tabs = (some, at) => some.map(([path, name]) => link(address(path), name, { key: path, 'aria-current': path === at ? 'page' : null }))
const isAmong = (some, at) => some.some(([path]) => path === at)

export function navigation(place, frame, openPalette) {
  const at = place.path[0] || 'runs'
  if (at === 'login' || !session.isKnown) return h('span', { class: 'brand' }, 'Pistage')
  const grouped = inGroup(SETTINGS)
  return [
    link(address('runs'), 'Pistage', { class: 'brand' }),
    projectChoice(at),
    h('nav', { 'aria-label': 'Pages', update: (element) => showCurrent(element, at) }, tabs(inGroup(undefined), at),
      grouped.length > 0 && link(address(grouped[0][0]), SETTINGS, { 'aria-current': isAmong(grouped, at) ? 'true' : null })),
    h('button', { class: 'plain', title: 'Ctrl-K', on: { click: () => openPalette(frame) } }, 'Go to …'),
    !me() && h('a', { key: 'login', class: 'button', href: loginAddress(), target: '_self' }, 'Log in'),
    menu(frame),
  ]
}

// The pages that share a tab with this one.
export function neighbours({ path: [at] }) {
  const grouped = inGroup(SETTINGS)
  return isAmong(grouped, at) && h('nav', { class: 'neighbouring', 'aria-label': SETTINGS }, tabs(grouped, at))
}

// Another project is opened at the same kind of page, if this person may see that there.
function projectChoice(at) {
  const shown = project() ?? 'default'
  const names = projects().map(({ name }) => name)
  if (!names.length || (names.length === 1 && names[0] === 'default' && shown === 'default')) return null
  const change = ({ target: { value } }) => go(address(isAmong(PLACES, at) && may(needOf({ path: [at] }), value) ? at : 'runs', { project: value }))
  return h('select', { key: 'project', 'aria-label': 'Project', title: 'Project', on: { change } },
    !names.includes(shown) && h('option', { key: '', value: shown, selected: true, disabled: true }, 'choose a project'),
    names.map((name) => h('option', { key: name, value: name, selected: name === shown }, name)))
}

// On a narrow screen the row is longer than what is seen of it.
function showCurrent(element, at) {
  if (element.dataset.at === at) return
  element.dataset.at = at
  requestAnimationFrame(() => {
    const current = element.querySelector('[aria-current]')
    if (current) element.scrollLeft = current.offsetLeft - element.offsetLeft - element.clientWidth / 3
  })
}

function menu(frame) {
  const choice = (name, label, options) => h('label', {}, label,
    h('select', { value: settings.get(name), on: { change: ({ target }) => settings.set(name, target.value) } },
      options.map(([value, word]) => h('option', { value, selected: settings.get(name) === value }, word))))
  const user = me()?.kind && me().owner
  return h('details', { class: 'menu', on: { focusout: closeWhenLeft, keydown: closeOnEscape } },
    h('summary', { 'aria-label': user ? `Menu of ${user}` : 'Menu' }, user && h('bdi', {}, user), '⋯'),
    h('div', { class: 'sheet' },
      me()?.needs_login && h('p', { class: 'quiet' }, standing()),
      inGroup(OWN).map(([path, name]) => link(address(path), name, { on: { click: close } })),
      choice('theme', 'Colours', [['system', 'as the system'], ['light', 'light'], ['dark', 'dark']]),
      choice('zone', 'Times', [['local', 'in my zone'], ['utc', 'in UTC']]),
      h('button', { on: { click: () => keyList(frame) } }, 'Keys'),
      me()?.needs_login && h('button', { on: { click: () => logOut().catch(frame.fail) } }, 'Log out')))
}

function standing() {
  const { kind, owner, is_operator: isOperator } = me()
  if (!kind) return 'Logged in with the cluster’s token'
  const { name, role } = projects().find((one) => one.name === (project() ?? 'default')) ?? {}
  return [h('bdi', {}, owner), isOperator ? ', operator' : role && [`, ${role} of `, h('bdi', {}, name)]]
}

const close = ({ target }) => { target.closest('details').open = false }

function closeWhenLeft(event) {
  if (!event.currentTarget?.contains(event.relatedTarget) && event.relatedTarget) event.target.closest('details').open = false
}

function closeOnEscape(event) {
  if (event.key !== 'Escape') return
  const details = event.target.closest('details')
  details.open = false
  details.querySelector('summary').focus()
}
