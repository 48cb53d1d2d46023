// @ts-check
// The button with which an admin renews a suspended branch or repository.

import { send } from '../api.js'
import { confirm } from '../dialog.js'
import { h } from '../dom.js'
import { inText } from '../marks.js'
import { notices } from '../notices.js'

/** @param {string} repository @param {string} branch Empty for the whole repository. */
export function renewalButton(repository, branch) {
  const title = branch ? inText`the branch ${branch}` : inText`the repository ${repository}`
  async function renew() {
    notices.forget()
    try {
      await send('POST', `/repositories/${encodeURIComponent(repository)}/renew`, { branch })
      notices.say(`Renewed ${title}`)
    } catch (error) {
      notices.fail(error)
    }
  }
  const click = () => confirm(`Renew ${title}`,
    'Whoever can push to it gets its secrets, environments and identity tokens again. Make sure that it is protected at the Git provider.',
    'Renew', renew)
  return h('button', { on: { click } }, `Renew ${title}`)
}
