// @ts-check
// The project's own pipelines, listed first on the start page.

import { may } from '../access.js'
import { get } from '../api.js'
import { h } from '../dom.js'
import { upTo } from '../listed.js'
import { errorView } from '../notices.js'
import { address, link } from '../router.js'
import { pathOfRepository } from './manual.js'

/**
 * @typedef {{name: string, about: string, to: string}} Choice
 * @typedef {import('../pipelines/figures.js').Pipeline} Pipeline
 * @typedef {import('../listed.js').Frame} Frame
 */

const REPOSITORIES_MAX = 20 // each needs a request to its Git server; other repositories start from their own pages
const PIPELINES_MAX = 500

/**
 * List the pipelines that exist. Those that can be started manually come first.
 * @param {Frame} frame @param {string} [only] The repository whose pipelines are listed; by default, all are.
 */
export function ownPipelines(frame, only) {
  const request = new AbortController()
  const { signal } = request
  /** @type {Map<string, Choice>} */
  const manual = new Map()
  /** @type {{existing: Pipeline[], isLoaded: boolean, problem: any}} */
  const known = { existing: [], isLoaded: false, problem: null }

  /**
   * Load a repository's manual pipelines. On failure, the links to its pipeline pages remain, and these show the error.
   * @param {string} repository
   */
  async function read(repository) {
    /** @type {import('./manual.js').Files?} */
    const files = await get(`${pathOfRepository(repository)}/pipelines`, {}, { signal }).catch((error) => {
      known.problem = error
      return null
    })
    for (const { name, file, schema } of files?.items.filter((one) => one.is_manual) ?? []) {
      manual.set(`${repository} ${file}`, { name, about: schema.description ?? file, to: address('start', { repository, file }) })
    }
    frame.draw()
  }
  async function load() {
    const [repositories, statistics] = await Promise.all([
      only ? { items: [{ name: only }] } : get('/repositories', { limit: REPOSITORIES_MAX }, { signal }),
      upTo(PIPELINES_MAX, '/statistics', signal, { existing: true, last: 1, name_part: only }),
    ])
    known.existing = statistics.items.filter((/** @type {Pipeline} */ one) => !only || one.repository === only)
    frame.draw()
    await Promise.all(repositories.items.map((/** @type {{name: string}} */ { name }) => read(name)))
    known.isLoaded = true
    frame.draw()
  }
  load().catch(frame.miss)

  return {
    known,
    close: () => request.abort(),
    hasManual: () => manual.size > 0,
    /** @param {string[]} elsewhere Names that the page already lists as actions or examples. */
    view(elsewhere) {
      const first = [...manual.values()].sort((one, other) => one.name.localeCompare(other.name))
      const listed = new Set([...elsewhere, ...first.map(({ name }) => name)])
      const choices = [...first, ...known.existing.filter(({ name }) => !listed.has(name)).flatMap(choiceOf)]
      return choices.length > 0 && h('section', { key: 'pipelines', class: 'first', 'aria-label': 'Pipelines' }, h('h2', {}, 'Pipelines'),
        h('ul', { class: 'choices' }, choices.map(({ name, about, to }) => h('li', { key: to },
          link(to, [h('strong', {}, h('bdi', {}, name)), h('span', { class: 'quiet cut' }, about)])))))
    },
  }
}

/**
 * Create the start page of one repository.
 * @param {string} repository @param {Frame} frame
 */
export function repositoryChoice(repository, frame) {
  const pipelines = ownPipelines(frame, repository)
  const { known } = pipelines
  function note() {
    if (known.problem) return errorView(known.problem)
    if (!known.isLoaded) return h('p', { class: 'quiet' }, 'Loading …')
    return !pipelines.hasManual() && h('p', {}, 'No pipeline on the default branch can be started by hand. To allow that, add ',
      h('code', {}, 'manual: true'), ' to the ', h('code', {}, 'on'), ' of a file in ', h('code', {}, '.pistage/'), '.')
  }
  return {
    close: pipelines.close,
    view: () => [
      h('div', { class: 'title' }, h('h1', {}, 'Start a run of ', h('bdi', {}, repository)), link(address('start'), 'Start something else')),
      note(),
      pipelines.view([]),
    ],
  }
}

/** @param {Pipeline} pipeline @returns {Choice[]} */
function choiceOf({ name, repository, next_at: next, runs: [last] }) {
  if (next) return [{ name, about: 'runs on a schedule', to: address(['pipelines', name]) }]
  if (repository) return [{ name, about: 'runs on events of its repository', to: address(['pipelines', name]) }]
  return may('editor') ? [{ name, about: 'edit its last run, and start it again', to: address('start', { run: last.id }) }] : []
}
