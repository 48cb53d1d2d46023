// @ts-check
// A list of the API that comes in pages: as much of it as somebody asked for, and changes to it.

import { get } from './api.js'
import { dialog } from './dialog.js'
import { h } from './dom.js'
import { watched } from './watched.js'

/**
 * @typedef {object} Frame What `main.js` lends to every page.
 * @property {() => void} draw
 * @property {(text: string) => void} say
 * @property {(error: any) => void} miss Tells of a read that has failed.
 * @property {(said: string, method: string, path: string, body?: object, query?: object) => Promise<any>} act Null after an error.
 */

const PAGE = 100

/**
 * Every page of a list, up to `count` items.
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

/** For lists of which no event tells. @param {Frame} frame @param {string} path */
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
    /** Null until they have come. */
    items: () => known.value?.items ?? null,
    more: () => known.value?.next && h('p', {}, h('button', { on: { click: showMore } }, 'Show more')),
    /** As `frame.act`. After a success the dialog is closed, and the list is read again. @type {Frame['act']} */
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
 * A dialog with fields and one button. `send` gets what was typed, by name, without spaces at its ends.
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
