// Saves what somebody typed: once it is sent it is forgotten here, and after an error it is still there.

import { h } from './dom.js'
import { kept } from './kept.js'
import { errorView } from './notices.js'
import { go } from './router.js'

// What was typed is `kept` by `key`. `send()` gives the address to go on with, `back` is where one goes who drops it.
export function saving(frame, key, { does, send, back }) {
  let problem = null
  let isBusy = false
  const submit = async (event) => {
    event.preventDefault()
    isBusy = true
    problem = null
    frame.draw()
    try {
      const to = await send()
      kept.forget(key)
      go(to)
    } catch (error) {
      problem = error
    }
    isBusy = false
    frame.draw()
  }
  const drop = () => {
    kept.forget(key)
    go(back)
  }
  return {
    submit,
    keep(value) {
      problem = null
      kept.set(key, value)
    },
    problem: () => problem && errorView(problem),
    // Of the form with the id `form`, wherever they stand.
    buttons: (form) => h('p', { class: 'actions' },
      h('button', { form, class: 'main', disabled: isBusy }, isBusy ? 'Saving …' : does),
      h('button', { type: 'button', on: { click: drop } }, 'Discard changes')),
  }
}
