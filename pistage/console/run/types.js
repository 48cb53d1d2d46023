// @ts-check
// Types of the API responses about a run, limited to the fields in use. Fields that older masters omit are optional.

/**
 * @typedef {{cpu_s: number, memory_bytes: number?, cpus_reserved: number?, memory_reserved_bytes: number?, hint: string}} Usage
 * @typedef {{state: string, reason: string, cause?: {code: string, run?: string}?, started_at: string?, finished_at: string?}} Timed
 * @typedef {Timed & {id: string, name: string, image: string, note?: string?, usage?: Usage?}} Step
 * @typedef {object} Hold
 * @property {number} number
 * @property {string} step
 * @property {string} step_name
 * @property {string} until
 * @property {string} reason
 * @property {string?} outcome
 * @property {string?} by
 * @typedef {Timed & {number: number, assigned_at?: string?, steps: Step[], services?: Step[], holds?: Hold[]}} Attempt
 * @typedef {{is_hit: boolean, reason: string, saved_s: number?}} Reuse
 * @typedef {Timed & {name: string, leg_of?: string?, called_by?: string?, attempts: Attempt[], hold_s?: number, holds?: Hold[], kept_from?: string?,
 *   reuse?: Reuse?, phases?: {name: string, duration_s: number, step?: string}[]}} Task
 * @typedef {{by: string[], run: string, task: string}} Debugged
 * @typedef {{message: string, hint: string?, line: number?, action: string?}} Warning
 * @typedef {Timed & {id: string, name: string, number: number, project: string, tasks: Task[], warnings?: Warning[], stop?: import('../stops.js').Stop}} Run
 * @typedef {{task?: string, step?: string, attempt?: string, stream?: string, kept?: string}} Selection A part of the logs.
 * @typedef {{path: string[], query: URLSearchParams, hash: string}} Place
 * @typedef {object} Frame The services that every page receives.
 * @property {() => void} draw
 * @property {(text: string) => void} say
 * @property {(error: unknown) => void} miss
 */

export {}
