// The frame around every page: the way around, what is wrong with the connection, messages, keys.

import { may, needOf } from './access.js'
import { draw, h } from './dom.js'
import { dialog } from './dialog.js'
import { keyList, onKey } from './keys.js'
import { live } from './live.js'
import { apart } from './marks.js'
import { navigation, neighbours } from './navigation.js'
import { openPalette } from './palette.js'
import { notices } from './notices.js'
import { reads, send } from './api.js'
import { address, go, here, onMove } from './router.js'
import { waitingRuns } from './runs/count.js'
import { settings } from './settings.js'
import { zonedClock } from './time.js'
import { arrive, catchUp, check, session, toLogin, wake } from './session.js'

const PAGES = {
  '': () => import('./pages/pipelines.js'),
  pipelines: (path) => (path.length > 1 ? import('./pages/pipeline.js') : import('./pages/pipelines.js')),
  runs: (path) => (path.length > 2 ? import('./pages/log.js') : path.length > 1 ? import('./pages/run.js') : import('./pages/runs.js')),
  start: () => import('./pages/start.js'),
  repositories: (path) => (path.length > 1 ? import('./pages/repository.js') : import('./pages/repositories.js')),
  approvals: () => import('./pages/approvals.js'),
  environments: (path) => (path.length > 1 ? import('./pages/environment.js') : import('./pages/environments.js')),
  schedules: () => import('./pages/schedules.js'),
  actions: () => import('./pages/actions.js'),
  triggers: () => import('./pages/triggers.js'),
  queues: () => import('./pages/queues.js'),
  secrets: () => import('./pages/secrets.js'),
  agents: () => import('./pages/agents.js'),
  masters: () => import('./pages/masters.js'),
  audit: () => import('./pages/audit.js'),
  members: () => import('./pages/members.js'),
  users: () => import('./pages/users.js'),
  projects: () => import('./pages/projects.js'),
  tokens: () => import('./pages/tokens.js'),
  search: () => import('./pages/search.js'),
  login: () => import('./pages/login.js'),
  password: () => import('./pages/password.js'),
  accounts: () => import('./pages/accounts.js'),
  device: () => import('./pages/device.js'),
}

const SHEETS = ['log.css', 'graph.css', 'run.css', 'start.css', 'pipelines.css'] // the list of runs and the login do without them
const CLOCK_MS = 30_000 // pages say how long ago things were
const PATIENCE_MS = 100 // what the first page shows mostly comes within this time: nothing else is drawn before it

const root = document.getElementById('page')
let page = null
let module = null
let shownPath = null
let opening = 0
let isDue = false
let isDrawn = false
let isSearchDue = false

const frame = {
  draw() {
    if (isDue) return
    isDue = true
    // A page in the background gets no animation frames, but its title goes on.
    if (document.hidden) setTimeout(drawNow)
    else requestAnimationFrame(drawNow)
  },
  say: notices.say,
  // Change something as `send` does, and say so: gives the answer, or null after an error, which is shown.
  async act(said, ...request) {
    notices.forget() // an error of an earlier try
    try {
      const answer = await send(...request)
      notices.say(said)
      return answer ?? {}
    } catch (error) {
      frame.fail(error)
      return null
    }
  },
  // As `fail`, for what is read anew after a `reset`: if no answer came, there is one as soon as the master is back.
  miss(error) {
    if (error.code === 'unreachable') catchUp(frame).then(() => notices.withdraw(error))
    frame.fail(error)
  },
  fail(error) {
    if (error.name === 'AbortError') return
    if (error.status === 403) check()
    if (error.status === 401) toLogin()
    else notices.fail(error)
  },
}

function drawNow() {
  isDue = false
  document.title = page?.title ? `${apart(page.title)} · Pistage` : 'Pistage'
  draw(root, [
    h('a', { class: 'skip', href: '#main', on: { click: skip } }, 'Skip to content'),
    h('header', { class: 'top' }, navigation(here(), frame, openPalette)),
    neighbours(here()),
    connection(),
    h('main', { id: 'main', tabindex: -1 }, page ? page.view() : h('p', { class: 'quiet' }, 'Loading …')),
    // An open dialog covers the page and makes it inert, so messages stand in it then.
    dialog.isOpen() ? dialog.view(notices.view()) : notices.view(),
  ])
  if (isSearchDue) isSearchDue = !focusSearch()
  if (!isDrawn) (globalThis.requestIdleCallback ?? setTimeout)(loadOthers)
  isDrawn = true
}

// The other pages come one by one while nobody waits, so the next one opens at once.
async function loadOthers() {
  const paths = [['runs', 'id'], ['runs', 'id', 'log'], ['pipelines', 'name'], ['repositories', 'name'], ['environments', 'name'], ...Object.keys(PAGES).map((name) => [name]), ['missing']]
  for (const path of paths) await load({ path }).catch(() => {}) // whoever opens one is told
}

function skip(event) {
  event.preventDefault()
  document.getElementById('main').focus()
}

// A page without a field for it leads to one that has: a run to its output, others to the output of all runs.
function search() {
  const [kind, id] = here().path
  isSearchDue = !focusSearch()
  if (isSearchDue) go(address(kind === 'runs' && id ? [kind, id, 'log'] : 'search'))
}

function focusSearch() {
  const field = root.querySelector('main input[type="search"]')
  field?.focus()
  field?.select()
  return field !== null
}

function connection() {
  const isLogin = here().path[0] === 'login'
  if (isLogin || (live.isConnected && !live.isStale && !reads.isStale) || live.asOf === null) return null
  const as = `as of ${zonedClock(live.asOf)}`
  const text = live.isConnected
    ? `The cluster has no leader. This page shows data ${as} and is read-only until a leader is elected.`
    : `Connection lost. Showing data ${as}, reconnecting …`
  return h('p', { class: 'connection', role: 'status' }, text)
}

async function load(place) {
  if (!may(needOf(place))) return import('./pages/closed.js')
  const name = place.path[0] ?? ''
  const isFirst = ['runs', 'login'].includes(place.path.join('/'))
  const [loaded] = await Promise.all([Object.hasOwn(PAGES, name) ? PAGES[name](place.path) : import('./pages/missing.js'), isFirst || loadSheets()])
  return loaded
}

let sheets = null

// Fails as an import does, so a sheet that did not come has the page loaded again, too.
function loadSheets() {
  return (sheets ??= Promise.all(SHEETS.map((name) => new Promise((onload, reject) => {
    const onerror = () => reject(new TypeError(`Failed to load ${name}`))
    document.head.append(Object.assign(document.createElement('link'), { rel: 'stylesheet', href: new URL(name, import.meta.url), onload, onerror }))
  }))))
}

let wasAllowed = null // the place that was entered last

function enter(place) {
  // Links from when the list of runs stood at the top have its filters.
  const hasFilters = !place.path.length && [...place.query.keys()].some((name) => !['project', 'find', 'waiting'].includes(name))
  if (hasFilters) return go(address('runs', Object.fromEntries(place.query)), { replace: true })
  if (!arrive(place)) return
  wasAllowed = may(needOf(place))
  move(place)
}

// With other rights a page only shows other buttons, unless it is closed or opened by them.
function follow() {
  const place = here()
  if (place.path[0] === 'login') return
  if (wasAllowed !== may(needOf(place))) enter(place)
  else if (arrive(place)) frame.draw()
}

async function move(place) {
  const turn = ++opening
  const path = JSON.stringify(place.path)
  try {
    // At once: drawn in between, a field that is part of the address would get an older text, and lose what was typed.
    if (path === shownPath && wasAllowed && page.move?.(place)) return frame.draw()
    const next = await (globalThis.reloads?.guard(load(place)) ?? load(place))
    if (turn !== opening) return
    if (next !== module || !page?.move?.(place)) {
      page?.close?.()
      dialog.close()
      module = next
      page = next.open(place, frame)
      if (!place.hash) scrollTo(0, 0)
    }
    shownPath = path
  } catch (error) {
    notices.fail(error)
  }
  if (isDrawn) frame.draw()
  else setTimeout(frame.draw, PATIENCE_MS)
}

onKey(() => page?.keys ?? {}, {
  '?': { does: 'show keyboard shortcuts', run: () => keyList(frame) },
  '/': { does: 'search', need: 'visitor', run: search },
  'Control+k': { does: 'go to a page, run or action', run: () => openPalette(frame) },
  'g p': { does: 'go to the home page', need: 'visitor', run: () => go(address('')) },
  'g r': { does: 'go to runs', need: 'visitor', run: () => go(address('runs')) },
  'g s': { does: 'start a run', need: 'runner', run: () => go(address('start')) },
  'g a': { does: 'go to agents', need: 'operator', run: () => go(address('agents')) },
})
onMove(enter)
setInterval(() => { if (isDrawn && !document.hidden) frame.draw() }, CLOCK_MS)
session.onChange(follow)
notices.onChange(frame.draw)
dialog.onChange(frame.draw)
settings.onChange(frame.draw)
reads.onChange(frame.draw)
waitingRuns.onChange(frame.draw)
live.on('status', () => {
  if (!live.isConnected) check() // a stream does not say why it ended
  frame.draw()
})
// A master ends the stream of who may do less than before, but does not tell of more. To ask is a use of the login, so
// a page that is left alone does not.
addEventListener('focus', check)
addEventListener('pageshow', ({ persisted }) => { if (persisted) location.reload() }) // it may be of who has logged out
// A page is entered once the master has said who this is. So is the login: it may be needless.
wake(frame).then(() => { if (here().path[0] === 'login') enter(here()) })
