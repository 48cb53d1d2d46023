// @ts-check
// The problems of a run: failed tests and the annotations of steps, with links to their file and their log.

import { get } from '../api.js'
import { h } from '../dom.js'
import { badge } from '../pieces.js'
import { link } from '../router.js'
import { outside } from './git.js'

/**
 * @typedef {{task: string, step: string?, severity: 'error' | 'warning' | 'notice', message: string, title: string,
 *   file: string?, line: number?, test: string?, url: string?}} Problem As in the API.
 * @typedef {(query: Record<string, string?>) => string} HrefOf Returns an address of the run page.
 */

const TONES = /** @type {const} */ ({ error: 'failed', warning: 'waiting', notice: undefined })

/** @param {{draw: () => void}} frame @param {HrefOf} hrefOf */
export function problemsOf(frame, hrefOf) {
  /** @type {{items: Problem[], omitted: number}} */
  let problems = { items: [], omitted: 0 }
  let turn = 0

  /** @param {{id: string}} run */
  async function load(run) {
    const mine = ++turn
    const answer = await get(`/runs/${run.id}/problems`)
    if (mine !== turn) return // a newer request is pending
    problems = answer
    frame.draw()
  }
  const view = () => h('div', { key: 'problems', class: 'about' },
    h('section', { class: 'sheet', 'aria-label': 'Problems' },
      h('ul', { class: 'problems' }, problems.items.map((problem) => problemView(problem, hrefOf))),
      problems.omitted > 0 && h('p', { class: 'quiet' }, `${problems.omitted} more not listed. See the logs and test reports.`)))
  function tab() {
    const [first] = problems.items
    return first && { name: 'problems', word: 'Problems', mark: badge(String(problems.items.length + problems.omitted), TONES[first.severity]), view }
  }
  return { load, tab }
}

/** @param {Problem} problem @param {HrefOf} hrefOf */
function problemView({ task, step, severity, message, title, file, line, test, url }, hrefOf) {
  const heading = test || title
  return h('li', {},
    badge(test ? 'failed test' : severity, TONES[severity]),
    h('div', {},
      heading && h('p', {}, h('strong', {}, h('bdi', {}, heading))),
      message && h('p', { class: 'problem-text' }, h('bdi', {}, message)),
      h('p', { class: 'legs' },
        file && outside(url ?? '', h('code', {}, h('bdi', {}, file), line && `:${line}`)),
        h('span', {}, h('span', { class: 'quiet' }, 'Log: '), link(hrefOf({ task, step }), h('bdi', {}, task))))))
}
