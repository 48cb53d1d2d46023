// @ts-check
// Who looks at the page, and what they may do in the project that it shows. The masters decide that; the page only
// offers nothing that they would refuse. No page but the login is opened before this is known.

/**
 * @typedef {'viewer' | 'runner' | 'editor' | 'admin'} Role
 * @typedef {{name: string, role: Role | null, is_public: boolean}} Project
 * @typedef {object} Me The answer of `GET /session`. That of an older master has only the first two keys.
 * @property {string} owner
 * @property {boolean} needs_login
 * @property {'local' | 'sso' | 'service' | null} [kind] Null for the cluster's token, and where no login is needed.
 * @property {boolean} [is_operator]
 * @property {Project[]} [projects]
 * @typedef {Role | 'anybody' | 'user' | 'visitor' | 'operator'} Need As the permissions of routes: a `user` is logged
 *   in, whatever their roles; a `visitor` is a viewer, or anybody if the project is public.
 */

/** @type {Role[]} Each includes those before it. */
export const ROLES = ['viewer', 'runner', 'editor', 'admin']

/**
 * What each page needs; one that is not named is for anybody. Tabs, links, keys and addresses all go by this.
 * @type {Record<string, Need | ((query: URLSearchParams) => Need)>}
 */
const NEEDS = {
  pipelines: 'visitor',
  runs: 'visitor',
  start: (query) => (['run', 'schedule', 'example', 'new'].some((name) => query.has(name)) ? 'editor' : 'runner'),
  schedules: readOrEdit,
  actions: readOrEdit,
  repositories: 'viewer',
  environments: 'viewer',
  triggers: readOrEdit,
  queues: 'viewer',
  secrets: 'viewer',
  search: 'visitor',
  approvals: 'viewer',
  members: 'viewer',
  audit: 'admin',
  tokens: 'user',
  password: 'user',
  device: 'user',
  agents: 'operator',
  masters: 'operator',
  users: 'operator',
  projects: 'operator',
}

/** @type {Me | null} */
let person = null
/** @type {Project[]} */
let seen = []
let shown = 'default'

/**
 * Take note of who this is: null for a visitor, who sees the `open` projects.
 * @param {Me | null} known @param {string[]} open @param {string} project The one that the page shows.
 */
export function learn(known, open, project) {
  person = known
  seen = known?.projects ?? open.map((name) => ({ name, role: null, is_public: true }))
  shown = project
}

/** Who is logged in; null for a visitor. */
export const me = () => person

/** The projects that this person sees. */
export const projects = () => seen

export const isOperator = () => person !== null && (person.is_operator ?? true)

/** Whether this person has at least that role, in the project that is shown unless another is named. @param {Need} need */
export function may(need, project = shown) {
  if (need === 'anybody' || isOperator()) return true
  if (need === 'user') return person !== null
  const found = seen.find(({ name }) => name === project)
  if (need === 'operator' || !found) return false
  return need === 'visitor' || (found.role !== null && ROLES.indexOf(found.role) >= ROLES.indexOf(need))
}

/** What a page needs. @param {{path: string[], query?: URLSearchParams}} place @returns {Need} */
export function needOf({ path: [name = 'pipelines'], query = new URLSearchParams() }) {
  const need = Object.hasOwn(NEEDS, name) ? NEEDS[name] : 'anybody'
  return typeof need === 'function' ? need(query) : need
}

/** A runner starts only what the project has registered. @param {{is_predefined: boolean}} action */
export const mayStart = (action) => may(action.is_predefined ? 'editor' : 'runner')

/** @param {URLSearchParams} query @returns {Need} */
function readOrEdit(query) {
  return query.has('new') || query.has('edit') ? 'editor' : 'viewer'
}
