// @ts-check
// The caption that distinguishes a run from others of its pipeline: its title, scheduled time and parameters.

import { apart } from '../marks.js'

/**
 * @typedef {{title?: string, scheduled_at?: string?, parameters?: Record<string, string>, parameters_left_out?: number}} Caption
 */

/**
 * Format a time in the schedule's time zone rather than the viewer's, such as 2026-03-01 00:30 +01:00.
 * @param {string} at
 */
const scheduledTime = (at) => `${at.slice(0, 10)} ${at.slice(11, 19).replace(/:00$/, '')} ${at.slice(19).replace('Z', 'UTC')}`

/**
 * Return the scheduled time and the parameters as one string, or '' if the run has neither.
 * @param {Caption} run
 */
export function inputOf({ scheduled_at: at, parameters = {}, parameters_left_out: more }) {
  const pairs = Object.entries(parameters).map(([name, value]) => `${apart(name)}=${apart(value)}`)
  return [at && `for ${scheduledTime(at)}`, ...pairs, more && `${more} more`].filter(Boolean).join(', ')
}

/** @param {Caption} run */
export const captionOf = (run) => (run.title ? apart(run.title) : inputOf(run))
