// The way around: a row of groups, the pages of one of them, and the choices that belong to the viewer.

import { may, me, needOf, projects } from './access.js'
import { h } from './dom.js'
import { keyList } from './keys.js'
import { address, go, link, project } from './router.js'
import { waitingRuns } from './runs/count.js'
import { loginAddress, logOut, session } from './session.js'
import { settings } from './settings.js'

const HOME = 'pipelines' // the page that stands at the top, too
const OWN = 'own' // these stand in the menu of a user

// Path, name and group of each page. A group is one tab, which leads to the first of its pages that this person may
// open: `access.js` says for whom each is.
const PLACES = [
  ['pipelines', 'Home', 'Home'],
  ['runs', 'All runs', 'Runs'],
  ['approvals', 'Approvals', 'Runs'],
  ['search', 'Search logs', 'Runs'],
  ['start', 'Start', 'Runs'],
  ['repositories', 'Repositories', 'Repositories'],
  ['environments', 'Environments', 'Environments'],
  ['actions', 'Actions', 'Automation'],
  ['schedules', 'Schedules', 'Automation'],
  ['triggers', 'Triggers', 'Automation'],
  ['agents', 'Agents', 'Cluster'],
  ['queues', 'Queues', 'Cluster'],
  ['masters', 'Masters', 'Cluster'],
  ['members', 'Members', 'Settings'],
  ['secrets', 'Secrets', 'Settings'],
  ['audit', 'Audit log', 'Settings'],
  ['users', 'Users', 'Settings'],
  ['projects', 'Projects', 'Settings'],
  ['tokens', 'My tokens', OWN],
  ['accounts', 'Linked accounts', OWN],
  ['password', 'Change password', OWN],
]

// Those that this person may open.
export const places = () => PLACES.filter(([path, , group]) => may(needOf({ path: [path] })) && (group !== OWN || has(path)))

// The cluster's token is no user, and one of single sign-on has no password here.
const has = (path) => (path === 'password' ? me().kind === 'local' : me().kind)

const inGroup = (wanted) => places().filter(([, , group]) => group === wanted)
const groupOf = (at) => PLACES.find(([path]) => path === at)?.[2]
const drawing = (...paths) => h('svg', { class: 'icon', viewBox: '0 0 16 16', 'aria-hidden': 'true' }, paths.map((d) => h('path', { d })))
const brand = () => [h('span', { class: 'logo' }, drawing('M4.5 4.5h4a2.5 2.5 0 0 1 0 5h-2V12', 'M12.2 4.5v.1')), h('span', { class: 'word' }, 'Pistage')]

export function navigation(place, frame, openPalette) {
  const at = place.path[0] || HOME
  if (at === 'login' || !session.isKnown) return h('span', { class: 'brand' }, brand())
  const groups = Map.groupBy(places().filter(([, , group]) => group !== OWN), ([, , group]) => group)
  return [
    link(address(''), brand(), { class: 'brand' }),
    projectChoice(at),
    h('nav', { 'aria-label': 'Pages', update: (element) => showCurrent(element, at) }, Array.from(groups, ([group, [[path]]]) =>
      link(address(path), group, { key: group, 'aria-current': group === groupOf(at) ? 'true' : null }))),
    waitingLink(),
    h('button', { class: 'go', 'aria-keyshortcuts': 'Control+K', on: { click: () => openPalette(frame) } },
      drawing('M11.5 7a4.5 4.5 0 1 1-9 0 4.5 4.5 0 0 1 9 0M10.5 10.5l3 3'), h('span', { class: 'word' }, 'Go to …'), h('kbd', { 'aria-hidden': 'true' }, 'Ctrl K')),
    !me() && h('a', { key: 'login', class: 'button', href: loginAddress(), target: '_self' }, 'Log in'),
    menu(frame),
  ]
}

function waitingLink() {
  const count = waitingRuns.count()
  return count && link(address('runs', { waiting: 'true' }), [count, h('span', { class: 'word' }, ' waiting')],
    { key: 'waiting', class: 'badge is-waiting to-waiting', 'aria-label': `${count} waiting for a person` })
}

// The pages of this one's group. A run and its log need the room themselves.
export function neighbours({ path: [at = HOME, run] }) {
  const group = groupOf(at)
  const pages = session.isKnown && group !== OWN && !(at === 'runs' && run) ? inGroup(group) : []
  return pages.length > 0 && pages[0][1] !== group && h('nav', { class: 'neighbouring', 'aria-label': group, update: (element) => showCurrent(element, at) },
    pages.map(([path, name]) => link(address(path), name, { key: path, 'aria-current': path === at ? 'page' : null })))
}

// Another project is opened at the same kind of page, if this person may see that there.
function projectChoice(at) {
  const shown = project() ?? 'default'
  const names = projects().map(({ name }) => name)
  if (!names.length || (names.length === 1 && names[0] === 'default' && shown === 'default')) return null
  const change = ({ target: { value } }) => go(address(groupOf(at) && may(needOf({ path: [at] }), value) ? at : HOME, { project: value }))
  return h('select', { key: 'project', 'aria-label': 'Project', title: 'Project', on: { change } },
    !names.includes(shown) && h('option', { key: '', value: shown, selected: true, disabled: true }, 'Select a project'),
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
    h('summary', { 'aria-label': user ? `User menu for ${user}` : 'Menu' }, drawing('M10.7 5.2a2.7 2.7 0 1 1-5.4 0 2.7 2.7 0 0 1 5.4 0M3 14a5 4 0 0 1 10 0'), user && h('bdi', {}, user)),
    h('div', { class: 'sheet' },
      me()?.needs_login && h('p', { class: 'quiet' }, standing()),
      inGroup(OWN).map(([path, name]) => link(address(path), name, { on: { click: close } })),
      choice('theme', 'Theme', [['system', 'system'], ['light', 'light'], ['dark', 'dark']]),
      choice('zone', 'Time zone', [['local', 'local'], ['utc', 'UTC']]),
      h('button', { on: { click: () => keyList(frame) } }, 'Keyboard shortcuts'),
      me()?.needs_login && h('button', { on: { click: () => logOut().catch(frame.fail) } }, 'Log out')))
}

function standing() {
  const { kind, owner, is_operator: isOperator } = me()
  if (!kind) return 'Logged in with the cluster token'
  const { name, role } = projects().find((one) => one.name === (project() ?? 'default')) ?? {}
  return [h('bdi', {}, owner), isOperator ? ', cluster administrator' : role && [`, ${role} of `, h('bdi', {}, name)]]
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
