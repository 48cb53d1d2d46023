// @ts-check
// The current user and their permissions in the selected project. The masters enforce permissions; the console only
// hides actions that they would reject. No page except the login page opens until the user is known.

/**
 * @typedef {'viewer' | 'runner' | 'editor' | 'admin'} Role
 * @typedef {{name: string, role: Role | null, is_public: boolean}} Project
 * @typedef {object} Me The response of `GET /session`. Older masters send only the first two keys.
 * @property {string} owner
 * @property {boolean} needs_login
 * @property {'local' | 'sso' | 'service' | null} [kind] Null for the cluster token, and if no login is required.
 * @property {boolean} [is_operator]
 * @property {Project[]} [projects]
 * @typedef {Role | 'anybody' | 'user' | 'visitor' | 'operator'} Need Mirrors the permissions of API routes:
 *   `user` is any logged-in user; `visitor` is a viewer, or anyone if the project is public.
 */

/** @type {Role[]} Each role includes the permissions of the roles before it. */
export const ROLES = ['viewer', 'runner', 'editor', 'admin']

/**
 * The permission that each page requires; unlisted pages are open to anyone. Tabs, links, shortcuts and URLs all use it.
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
  accounts: 'user',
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
 * Record the current user. `known` is null for an anonymous visitor, who sees only the public projects in `open`.
 * @param {Me | null} known @param {string[]} open @param {string} project The selected project.
 */
export function learn(known, open, project) {
  person = known
  seen = known?.projects ?? open.map((name) => ({ name, role: null, is_public: true }))
  shown = project
}

/** Return the logged-in user, or null for an anonymous visitor. */
export const me = () => person

/** Return the projects that the current user can see. */
export const projects = () => seen

export const isOperator = () => person !== null && (person.is_operator ?? true)

/**
 * Check whether the current user has at least the given role in a project (by default, the selected one).
 * @param {Need} need
 */
export function may(need, project = shown) {
  if (need === 'anybody' || isOperator()) return true
  if (need === 'user') return person !== null
  const found = seen.find(({ name }) => name === project)
  if (need === 'operator' || !found) return false
  return need === 'visitor' || (found.role !== null && ROLES.indexOf(found.role) >= ROLES.indexOf(need))
}

/**
 * Return the permission that a page requires.
 * @param {{path: string[], query?: URLSearchParams}} place @returns {Need}
 */
export function needOf({ path: [name = 'pipelines'], query = new URLSearchParams() }) {
  const need = Object.hasOwn(NEEDS, name) ? NEEDS[name] : 'anybody'
  return typeof need === 'function' ? need(query) : need
}

/**
 * Check whether the user may start an action. The runner role can start only the project's registered actions.
 * @param {{is_predefined: boolean}} action
 */
export const mayStart = (action) => may(action.is_predefined ? 'editor' : 'runner')

/** @param {URLSearchParams} query @returns {Need} */
function readOrEdit(query) {
  return query.has('new') || query.has('edit') ? 'editor' : 'viewer'
}
