// @ts-check
// Removes a repository after a confirmation.

import { send } from '../api.js'
import { confirm } from '../dialog.js'
import { inText } from '../marks.js'
import { notices } from '../notices.js'
import { address, go } from '../router.js'
import { showWarnings } from '../warnings.js'

/** @param {string} name */
export function askRemoval(name) {
  confirm(inText`Remove ${name}`,
    'Pushes will start no more runs, and unfinished runs cannot check out or report. Its webhook, settings, schedules and caches are deleted. '
    + 'Its runs and its code remain. No followed pattern adds it again. If you add it later, bind its secrets and environments again.',
    'Remove repository', () => remove(name))
}

/** @param {string} name */
async function remove(name) {
  notices.forget()
  let removed
  try {
    removed = await send('DELETE', `/repositories/${encodeURIComponent(name)}`)
  } catch (error) {
    notices.fail(error)
    return
  }
  notices.say(inText`Removed ${name}`)
  showWarnings('The repository is removed', removed?.warnings, () => go(address('repositories')))
}
