// @ts-check
// Helpers for paginated API lists: loading pages on demand, and dialogs that change a list.

import { get } from './api.js'
import { dialog } from './dialog.js'
import { h } from './dom.js'
import { watched } from './watched.js'

/**
 * @typedef {object} Frame The services that `main.js` provides to every page.
 * @property {() => void} draw
 * @property {(text: string) => void} say
 * @property {(error: any) => void} miss Reports a failed read request.
 * @property {(said: string, method: string, path: string, body?: object, query?: object, options?: object) => Promise<any>} act Resolves to null after an error.
 */

const PAGE = 100

/**
 * Fetch pages of a list until it ends or at least `count` items are loaded.
 * @param {number} count @param {string} path @param {AbortSignal} signal
 */
export async function upTo(count, path, signal, query = {}) {
  const items = []
  /** @type {string | null} */
  let next = null
  do {
    /** @type {{items: any[], next: string | null}} */
    const page = await get(path, { ...query, limit: PAGE, cursor: next }, { signal })
    items.push(...page.items)
    next = page.next
  } while (next !== null && items.length < count)
  return { items, next }
}

/**
 * Load a list whose changes are not announced by events.
 * @param {Frame} frame @param {string} path
 */
export function listed(frame, path, query = {}, { everyMs = 0 } = {}) {
  let count = PAGE
  /** @type {{value: {items: any[], next: string | null} | null, refresh: () => void, close: () => void}} */
  const known = watched(frame, (/** @type {AbortSignal} */ signal) => upTo(count, path, signal, query), [], { everyMs })
  const showMore = () => {
    count += PAGE
    known.refresh()
  }
  return {
    close: known.close,
    /** Return the items, or null until they are loaded. */
    items: () => known.value?.items ?? null,
    more: () => known.value?.next && h('p', {}, h('button', { on: { click: showMore } }, 'Show more')),
    /**
     * Send a request like `frame.act`. On success, close the dialog and reload the list.
     * @type {Frame['act']}
     */
    async change(...request) {
      const answer = await frame.act(...request)
      if (answer) {
        dialog.close()
        known.refresh()
      }
      return answer
    },
  }
}

/**
 * Open a dialog with form fields and one button. `send` receives the trimmed field values by name.
 * @param {string} title @param {() => unknown[]} fields @param {string} does
 * @param {(typed: Record<string, string>) => Promise<unknown>} send
 */
export function ask(title, fields, does, send) {
  let isBusy = false
  /** @param {SubmitEvent & {target: HTMLFormElement}} event */
  const submit = async (event) => {
    event.preventDefault()
    if (isBusy) return
    isBusy = true
    await send(Object.fromEntries(Array.from(new FormData(event.target), ([name, value]) => [name, String(value).trim()])))
    isBusy = false
  }
  dialog.open(title, () => h('form', { class: 'fields', autocomplete: 'off', on: { submit } }, fields(), h('button', { class: 'main' }, does)))
}
