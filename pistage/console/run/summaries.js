// @ts-check
// Summaries: the Markdown that tasks write to $PISTAGE_SUMMARY, on the run page and on approval cards.
// The master parses the Markdown. This module builds the elements that it knows, and shows the rest as text.

import { get } from '../api.js'
import { draw, h } from '../dom.js'
import { badge } from '../pieces.js'
import { address, link } from '../router.js'

/**
 * @typedef {{tag: string, children: (Block | string)[], href?: string, start?: number, align?: string}} Block
 * @typedef {{task: string, markdown: string, is_truncated: boolean, is_reused: boolean, blocks: Block[]}} Summary
 * @typedef {{items: Summary[], next: string | null}} Page
 * @typedef {{draw: () => void, miss: (error: unknown) => void}} Frame
 */

const PLAIN_TAGS = new Set(['p', 'blockquote', 'ul', 'li', 'tr', 'strong', 'em', 's', 'code', 'br', 'hr'])
const CARDS_MAX = 100
const RETRY_MS = 10_000

/** @type {Map<string, {retryAt: number, page?: Page, error?: string}>} */
const ofCards = new Map()

/**
 * Manage the Summary tab of a run page. Call `load` when tasks have finished.
 * @param {Frame} frame
 */
export function summariesOf(frame) {
  /** @type {Page[]} */
  let pages = []
  let wanted = 1
  let turn = 0
  /** @param {{id: string}} run */
  async function load(run) {
    const mine = ++turn
    /** @type {Page[]} */
    const loaded = []
    while (loaded.length < wanted && loaded.at(-1)?.next !== null) {
      loaded.push(await get(`/runs/${run.id}/summaries`, { blocks: 1, cursor: loaded.at(-1)?.next }))
      if (mine !== turn) return
    }
    pages = loaded
    frame.draw()
  }
  /** @param {{id: string}} run */
  function view(run) {
    const more = () => { wanted = pages.length + 1; load(run).catch(frame.miss) }
    return h('div', { key: 'summary', class: 'about' },
      pages.flatMap(({ items }) => items).map((one) => h('div', { key: one.task, class: 'sheet' },
        h('h2', {}, titleOf(run.id, one)), bodyOf(one, 'h3'))),
      pages.at(-1)?.next && h('p', {}, h('button', { on: { click: more } }, 'Show more')))
  }
  return { load, tab: () => pages[0]?.items.length > 0 && { name: 'summary', word: 'Summary', view } }
}

/**
 * Render the summaries of the tasks that an approval needs. Those tasks have finished, so they are loaded only once.
 * @param {{run_id: string, task: string}} approval @param {() => void} redraw
 */
export function neededSummaries({ run_id: id, task }, redraw) {
  const key = `${id}/${task}`
  const { retryAt = 0, page, error } = ofCards.get(key) ?? {}
  if (Date.now() >= retryAt) {
    if (ofCards.size > CARDS_MAX) ofCards.clear()
    ofCards.set(key, { retryAt: Infinity })
    get(`/runs/${id}/summaries`, { blocks: 1, needed_by: task })
      .then((loaded) => ofCards.set(key, { retryAt: Infinity, page: loaded }),
        (failure) => ofCards.set(key, { retryAt: Date.now() + RETRY_MS, error: failure.message }))
      .then(redraw)
  }
  return h('div', { key: 'summaries', class: 'needed-summaries' },
    error && h('p', { class: 'quiet' }, `Cannot load the summaries: ${error}`),
    page?.items.map((one) => [h('h3', { key: one.task }, h('span', {}, 'Summary of ', titleOf(id, one))), bodyOf(one, 'h4')]),
    page?.next && h('p', {}, link(address(['runs', id], { view: 'summary' }), 'More summaries')))
}

/** @param {string} id The id of the run. @param {Summary} one */
const titleOf = (id, { task, is_reused: isReused }) =>
  [link(address(['runs', id], { task }), h('bdi', {}, task)), isReused && [' ', badge('from an earlier run')]]

/** @param {Summary} one @param {string} heading The tag for its headings, which must not outrank those of the page. */
function bodyOf({ task, markdown, blocks, is_truncated: isTruncated }, heading) {
  // A summary can have thousands of nodes, so it is drawn once and not with every update of the page.
  const mount = (/** @type {Element} */ element) => draw(element, blocks.map((block) => nodeOf(block, heading)))
  return [
    markdown && h('div', { key: `${task}\n${markdown}`, class: 'markdown', tabindex: 0, mount }),
    isTruncated && h('p', { class: 'is-waiting' }, 'Truncated: summaries are limited to 64 KiB per task and 1 MiB per run.'),
  ]
}

/** @param {Block | string} node @param {string} heading @returns {unknown} */
function nodeOf(node, heading) {
  if (typeof node === 'string') return node
  const { tag, href = '', start, align } = node
  const children = node.children.map((child) => nodeOf(child, heading))
  if (PLAIN_TAGS.has(tag)) return h(tag, {}, children)
  if (/^h[1-6]$/.test(tag)) return h(heading, { class: ['heading', `is-${tag}`] }, children)
  if (tag === 'a' && /^(https?:\/\/|mailto:)/i.test(href)) {
    return h('a', { href, title: href, target: '_blank', rel: 'noopener noreferrer nofollow' }, children)
  }
  if (tag === 'ol') return h('ol', { start }, children)
  if (tag === 'th' || tag === 'td') return h(tag, { style: align ? { textAlign: align } : {} }, children)
  if (tag === 'table') return h('table', {}, h('thead', {}, children[0]), h('tbody', {}, children.slice(1)))
  if (tag === 'pre') return h('pre', {}, children)
  return children
}
