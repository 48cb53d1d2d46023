// @ts-check
// Asks before a retry that repeats further tasks, or that uses old versions of actions.

import { get } from '../api.js'
import { confirm } from '../dialog.js'
import { inText } from '../marks.js'
import { textOf } from './name.js'
import { sentence } from './words.js'

const NAMED_MAX = 10
const WHY_AGAIN = 'Volumes, networks, deleted artifacts and replaced deployments are recreated for the tasks that use them. ' +
  'A wait whose runs have been replaced is repeated with its dependents.'

/**
 * @typedef {{id: string, name: string, number: number}} Run
 * @typedef {{also_repeated: string[], warnings?: {message: string}[]}} Preview
 */

/**
 * Call `start` at once if the retry does only what was asked, and otherwise after a confirmation.
 * @param {Run} run @param {{from?: string} | undefined} body The body of the request; none for all tasks.
 * @param {() => unknown} start
 */
export async function confirmRetry(run, body, start) {
  const preview = await previewOf(run, body)
  const names = preview.also_repeated
  const lines = warningsOf(preview)
  if (names.length > 0) lines.push(`${listed(names.map((name) => inText`${name}`), ', ')} had succeeded and will run again. ${WHY_AGAIN}`)
  if (lines.length === 0) start()
  else confirm(`Retry ${textOf(run)}`, lines.join(' '), preview.warnings?.length ? 'Retry anyway' : 'Retry these too', start)
}

/**
 * Like `confirmRetry`, for all tasks of several runs.
 * @param {string[]} ids @param {Map<string, Run>} known
 * @param {(done: string, verb: string, ids: string[]) => unknown} each Sends one request for each run.
 */
export async function confirmRetries(ids, known, each) {
  const start = () => each('Retried', 'retry', ids)
  const runs = ids.flatMap((id) => known.get(id) ?? [])
  const previews = await Promise.all(runs.map((run) => previewOf(run, undefined)))
  const lines = runs.flatMap((run, at) => warningsOf(previews[at]).map((line) => `${textOf(run)}: ${line}`))
  if (lines.length === 0) start()
  else confirm('Retry runs', listed(lines, ' '), 'Retry anyway', start)
}

/** @param {Run} run @param {{from?: string} | undefined} body @returns {Promise<Preview>} */
async function previewOf(run, body) {
  try {
    return await get(`/runs/${run.id}/retry`, body ? { from: body.from } : { all: 1 })
  } catch (error) {
    // The retry itself reports a refusal, so one refused run does not hold back the other selected runs.
    if (/** @type {{code?: string}} */ (error).code === 'conflict') return { also_repeated: [] }
    throw error
  }
}

/** @param {Preview} preview */
const warningsOf = ({ warnings = [] }) => warnings.map(({ message }) => sentence(message))

/** @param {string[]} items @param {string} separator */
function listed(items, separator) {
  const more = items.length > NAMED_MAX ? ` and ${items.length - NAMED_MAX} more` : ''
  return items.slice(0, NAMED_MAX).join(separator) + more
}
