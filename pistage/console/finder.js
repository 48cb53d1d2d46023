// A field that finds things by a few letters of their name or of what they say of themselves. The letters stand in
// the address, so a page with such a field needs a `move`.

import { h } from './dom.js'
import { goWith, here } from './router.js'

export function finder(label, enter = () => {}) {
  const typed = () => here().query.get('find') ?? ''
  return {
    among(things) {
      const words = typed().toLowerCase().split(/\s+/).filter(Boolean)
      return things.filter(({ name, about }) => words.every((word) => `${name} ${about}`.toLowerCase().includes(word)))
    },
    view: () => h('input', {
      type: 'search', 'aria-label': label, placeholder: label, value: typed(),
      on: { input: ({ target }) => goWith({ find: target.value }), keydown: ({ key }) => { if (key === 'Enter') enter() } },
    }),
  }
}
