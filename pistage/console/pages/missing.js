// An address that no page has.

import { h } from '../dom.js'
import { address, link } from '../router.js'

export const open = () => ({
  title: 'Not found',
  view: () => h('div', { class: 'empty' }, h('h1', {}, 'Page not found'), link(address('runs'), 'All runs', { class: 'button' })),
})
