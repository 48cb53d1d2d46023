// Who is logged in. The browser holds a cookie that no script can read.

import { learn, may, me, needOf, projects } from './access.js'
import { get, pause, reads, send } from './api.js'
import { base, go, here, pathOf, project } from './router.js'
import { live } from './live.js'

const AGAIN_MS = 1000
const FIRST_READ_MS = 1000 // some pages read nothing

let catchingUp = null
let asked = 0
let answered = 0
let holder = null // for whom this document reads and listens
let isLeaving = false
const listeners = new Set()

export const session = { isKnown: false, onChange: (listener) => listeners.add(listener) }

// Find out who this is when the page is opened, and begin to listen.
export async function wake(frame) {
  const { path, hash } = here()
  const isLogin = path[0] === 'login'
  if (isLogin && hash && !hash.startsWith('/')) return // a link, which logs in by itself
  try {
    await know()
    if (isLogin && me()) go(base + (hash || '/'), { replace: true })
  } catch (error) {
    frame.miss(error)
  }
}

async function know() {
  const turn = ++asked
  const known = await read('/session')
  const open = known ? [] : (await read('/session/options'))?.public_projects ?? []
  if (turn < answered) return
  answered = turn
  learn(known, open, project() ?? 'default')
  session.isKnown = true
  for (const listener of listeners) listener()
}

// Null for who is not logged in.
const read = (path) => get(path, { project: null }).catch((error) => { if (error.status === 401) return null; throw error })

// Whether this place can be shown now. If it needs a login or another project, the browser is sent there.
export function arrive(place) {
  if (place.path[0] === 'login') return true
  if (!session.isKnown || isLeaving) return false
  const now = JSON.stringify([me()?.owner, may('visitor'), may('viewer')])
  const own = ownProject(place)
  if (!me() && !may(needOf(place))) toLogin()
  else if (own) leave(`${location.pathname}?${new URLSearchParams([...place.query, ['project', own]])}${location.hash}`)
  else if (now !== (holder ??= now)) leave() // lets go of all that was shown, and of the stream
  // The stream begins where the first read ended, so that nothing is missed between them.
  else if (may('visitor')) Promise.race([reads.first, pause(FIRST_READ_MS)]).then(() => live.start({ isShared: may('viewer') }))
  return !isLeaving
}

// For an address without a project, if `default` is not this person's. A link to a run in a public `default` stays.
function ownProject({ path, query }) {
  const usual = projects().find(({ name }) => name === 'default')
  if (!me() || query.has('project') || usual?.role || (usual && path.length > 1)) return null
  return (projects().find(({ role }) => role) ?? (usual ? null : projects()[0]))?.name
}

export const loginAddress = () => `${base}/login#${pathOf(location)}${location.search}${location.hash}`

export function toLogin() {
  if (here().path[0] !== 'login') leave(loginAddress())
}

// For a new document at that address, or at this one.
function leave(to) {
  if (isLeaving) return
  isLeaving = true
  if (to) location.replace(to)
  else location.reload()
}

// After a read that got no answer: wait until the master is back, and have the page read anew.
export function catchUp(frame) {
  catchingUp ??= untilKnown().then(live.reset, frame.fail).finally(() => { catchingUp = null })
  return catchingUp
}

async function untilKnown() {
  for (;;) {
    await pause(AGAIN_MS)
    try {
      return await know()
    } catch {
      // it is not back yet
    }
  }
}

// Log in with a name and a password, the cluster's token, or the code of a link, which is good once.
export async function logIn(credential) {
  const made = await send('POST', '/session', credential)
  await know()
  return made
}

// Ask again who this is and what they may do, after a sign that it has changed. Without an answer it stays as it was.
export async function check() {
  if (session.isKnown && here().path[0] !== 'login') await know().catch(() => {})
}

export async function logOut() {
  const ended = await send('DELETE', '/session')
  isLeaving = true
  location.assign(ended?.logout_url ?? `${base}/login`) // lets go of all that was shown
}
