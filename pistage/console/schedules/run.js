// @ts-check
// Runs a schedule immediately, prompting for parameters if its pipeline has any. The schedule itself is not changed.

import { may } from '../access.js'
import { dialog } from '../dialog.js'
import { h } from '../dom.js'
import { fieldsOf, inputForm, valuesToSend } from '../form.js'
import { ask } from '../listed.js'
import { address, go } from '../router.js'

/**
 * @param {import('../listed.js').Frame} frame @param {string} path The schedule's API path.
 * @param {{inputs?: any, with: Record<string, any>}} source @param {boolean} isOfRepository
 */
export function runNow(frame, path, source, isOfRepository) {
  const mayGive = source.inputs?.additionalProperties === false || (may('editor') && !isOfRepository)
  // An untouched field is not sent, so it shows the schedule's own value as its default.
  const fields = (mayGive ? fieldsOf(source.inputs) : []).map((field) => (Object.hasOwn(source.with, field.name) ? { ...field, default: source.with[field.name] } : field))
  const values = new Map()
  const start = async () => {
    const made = await frame.act('Run started', 'POST', `${path}/run`, { with: valuesToSend(fields, values) })
    if (!made) return
    dialog.close()
    go(address(['runs', made.id]))
  }
  /** @param {string} name @param {unknown} value */
  const change = (name, value) => {
    if (value === undefined) values.delete(name)
    else values.set(name, value)
    frame.draw()
  }
  if (!fields.length) start()
  else ask('Run now', () => [h('p', {}, 'These values are for this run only.'), inputForm({ fields, values, change })], 'Start run', start)
}
