// Addresses of the page: everything that can be selected has one.

import { isOperator, may, needOf } from './access.js'
import { h } from './dom.js'

const listeners = new Set()

// What stands before every path: '' unless a proxy shows the master below one, such as '/ci'.
const script = new URL(import.meta.url).pathname
export const base = script.slice(0, script.lastIndexOf('/console/'))
export const pathOf = ({ pathname }) => (`${pathname}/`.startsWith(`${base}/`) ? pathname.slice(base.length) : null)

// The page names its icon from where it was opened, and moves on from there.
const icon = document.querySelector('link[rel="icon"]')
icon?.setAttribute('href', icon.href)

export const here = () => placeOf(location)

function placeOf(url) {
  const path = (pathOf(url) ?? '').split('/').filter(Boolean).map(decoded)
  return { path, query: new URLSearchParams(url.search), hash: decoded(url.hash.slice(1)) }
}

// What a person typed may have a lone '%'.
function decoded(part) {
  try {
    return decodeURIComponent(part)
  } catch {
    return part
  }
}

// The project whose things are shown; null is the default one.
export const project = () => new URLSearchParams(location.search).get('project')

// An address of this page: its parts are encoded, what is null is left out, the project stays.
export function address(path, query = {}, hash = '') {
  const search = new URLSearchParams()
  for (const [name, value] of Object.entries({ project: project(), ...query })) {
    if (value !== null && value !== undefined && value !== '') search.set(name, value)
  }
  const parts = (Array.isArray(path) ? path : [path]).map((part) => encodeURIComponent(part))
  return `${base}/${parts.join('/')}${search.size ? `?${search}` : ''}${hash ? `#${hash}` : ''}`
}

const isOurs = (url) => url.origin === location.origin && pathOf(url) !== null

export function go(to, { replace = false } = {}) {
  const url = new URL(to, location.href)
  if (!isOurs(url)) return
  if ((url.searchParams.get('project') ?? 'default') !== (project() ?? 'default')) {
    location[replace ? 'replace' : 'assign'](url) // a document hears the events of one project
    return
  }
  if (url.href !== location.href) history[replace ? 'replaceState' : 'pushState'](null, '', url)
  for (const listener of listeners) listener(here())
}

/** The same page with another query: `null` takes a name out. @param {object} changes @param {{replace?: boolean, hash?: string?}} [how] */
export function goWith(changes, { replace = true, hash = null } = {}) {
  const url = new URL(location.href)
  for (const [name, value] of Object.entries(changes)) {
    if (value === null || value === undefined || value === '') url.searchParams.delete(name)
    else url.searchParams.set(name, value)
  }
  if (hash !== null) url.hash = hash
  go(url, { replace })
}

export const mayOpen = (to) => isOperator() || may(needOf(placeOf(new URL(to, location.href))))

// Where this person may not go, a link is only its text, and one that looks like a button is left out.
export function link(to, content, props) {
  if (mayOpen(to)) return h('a', { href: to, ...props }, content)
  return /\bbutton\b/.test(props?.class ?? '') ? null : h('span', { class: props?.class }, content)
}

export function onMove(listener) {
  listeners.add(listener)
}

addEventListener('popstate', () => go(location.href))
addEventListener('click', (event) => {
  const anchor = event.target.closest?.('a[href]')
  const isPlain = event.button === 0 && !event.metaKey && !event.ctrlKey && !event.shiftKey && !event.altKey
  if (!anchor || !isPlain || event.defaultPrevented || anchor.target || anchor.hasAttribute('download')) return
  const url = new URL(anchor.href)
  if (!isOurs(url) || /^\/(api|console|metrics|openapi)/.test(pathOf(url))) return
  event.preventDefault()
  go(url)
})
