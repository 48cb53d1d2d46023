// @ts-check
// The project's own pipelines, listed first on the start page.

import { may } from '../access.js'
import { get } from '../api.js'
import { h } from '../dom.js'
import { address, link } from '../router.js'
import { pathOfRepository } from './manual.js'

/** @typedef {{name: string, about: string, to: string}} Choice */

const REPOSITORIES_MAX = 20 // each needs a request to its Git server; other repositories start from their own pages

/**
 * List the pipelines that have run before, and the repository pipelines that can be started manually.
 * @param {import('../listed.js').Frame} frame
 */
export function ownPipelines(frame) {
  const request = new AbortController()
  const options = { signal: request.signal }
  /** @type {Map<string, Choice>} */
  const manual = new Map()
  /** @type {{repositories: string[], ran: {name: string, next_at: string?, runs: {id: string}[]}[]}} */
  const known = { repositories: [], ran: [] }

  /**
   * Load a repository's manual pipelines. On failure, the links to its pipeline pages remain, and these show the error.
   * @param {string} repository
   */
  async function read(repository) {
    /** @type {import('./manual.js').Files?} */
    const files = await get(`${pathOfRepository(repository)}/pipelines`, {}, options).catch(() => null)
    for (const { name, file, schema } of files?.items.filter((one) => one.is_manual) ?? []) {
      manual.set(`${repository} ${file}`, { name, about: schema.description ?? file, to: address('start', { repository, file }) })
    }
    frame.draw()
  }
  Promise.all([get('/repositories', { limit: 500 }, options), get('/statistics', { limit: 100 }, options)]).then(([repositories, ran]) => {
    Object.assign(known, { repositories: repositories.items.map((/** @type {{name: string}} */ { name }) => name), ran: ran.items })
    frame.draw()
    known.repositories.slice(0, REPOSITORIES_MAX).forEach(read)
  }, frame.miss)

  /** @param {(typeof known.ran)[number]} pipeline @returns {Choice[]} */
  function choiceOf({ name, next_at: next, runs: [last] }) {
    if (next) return [{ name, about: 'runs on a schedule', to: address(['pipelines', name]) }]
    if (known.repositories.some((one) => name.startsWith(`${one}/`))) return [{ name, about: 'runs on events of its repository', to: address(['pipelines', name]) }]
    return may('editor') ? [{ name, about: 'edit its last run, and start it again', to: address('start', { run: last.id }) }] : []
  }
  return {
    close: () => request.abort(),
    /** @param {string[]} elsewhere Names that the page already lists as actions or examples. */
    view(elsewhere) {
      const first = [...manual.values()].sort((one, other) => one.name.localeCompare(other.name))
      const listed = new Set([...elsewhere, ...first.map(({ name }) => name)])
      const choices = [...first, ...known.ran.filter(({ name }) => !listed.has(name)).flatMap(choiceOf)]
      return choices.length > 0 && h('section', { key: 'pipelines', class: 'first', 'aria-label': 'Pipelines' }, h('h2', {}, 'Pipelines'),
        h('ul', { class: 'choices' }, choices.map(({ name, about, to }) => h('li', { key: to },
          link(to, [h('strong', {}, h('bdi', {}, name)), h('span', { class: 'quiet cut' }, about)])))))
    },
  }
}
