// The states of runs, tasks and steps: an icon, a word and a colour each, so that none of them has to be seen.

import { h } from './dom.js'

const CHECK = 'M4 8.5l2.7 2.7L12 5.5'
const CROSS = 'M5 5l6 6M11 5l-6 6'
const STATES = {
  queued: { is: 'waiting', path: 'M8 4.5V8l2.3 1.6', word: 'queued' },
  pending: { is: 'waiting', path: 'M5 8v.4M8 8v.4M11 8v.4', word: 'pending' },
  running: { is: 'running', path: 'M6.6 5.2l4 2.8-4 2.8z', word: 'running' },
  held: { is: 'waiting', path: 'M6.4 5.5v5M9.6 5.5v5', word: 'paused' }, // of the page alone: see run/holds.js
  waiting: { is: 'waiting', path: 'M9.4 6a1.4 1.4 0 1 1-2.8 0 1.4 1.4 0 0 1 2.8 0M5.2 11.2a2.8 2 0 0 1 5.6 0', word: 'waiting' }, // for a person
  not_yet: { is: 'waiting', path: 'M5 8v.4M8 8v.4M11 8v.4', word: 'not yet' }, // see withProbes
  succeeded: { is: 'succeeded', path: CHECK, word: 'succeeded' },
  reused: { is: 'succeeded', path: 'M6.6 4.4L4.6 6.4l2 2M4.8 6.4H9a2.4 2.4 0 0 1 0 4.8H7', word: 'reused' }, // see run/reuse.js
  undeployed: { is: 'succeeded', path: CHECK, word: 'not deployed' },
  failed: { is: 'failed', path: CROSS, word: 'failed' },
  lost: { is: 'failed', path: 'M8 4.5v4.2M8 11v.4', word: 'lost' },
  cancelled: { is: 'skipped', path: 'M5 8h6', word: 'cancelled' },
  skipped: { is: 'skipped', path: 'M5 5l3 3-3 3M8.5 5l3 3-3 3', word: 'skipped' },
}
const DISCS = { succeeded: '#19713b', failed: '#bd2525', running: '#2450c8', waiting: '#87580a', skipped: '#5a6372' }
const UNKNOWN = { is: 'skipped', path: 'M8 11v.4', word: '' }

// A run that waits for a person is shown so, whether it is queued or running. One is `undeployed` if it has passed
// but for a deployment that nobody approved.
export const shownState = (run) => (run.held?.length ? 'held' : run.awaits_person ? 'waiting' : run.is_undeployed ? 'undeployed' : run.state)
export const wordOf = (state) => STATES[state]?.word || state
export const colourOf = (state) => (STATES[state] ?? UNKNOWN).is // succeeded, failed, running, waiting or skipped
export const isOver = (state) => ['succeeded', 'failed', 'lost', 'cancelled', 'skipped', 'not_yet'].includes(state)
export const hasFailed = (state) => colourOf(state) === 'failed'

// Give each probe that exited with 75, and the step that did, the state `not_yet`. The API reports them as failed.
export function withProbes(task) {
  const notYet = (one) => ({ ...one, state: 'not_yet' })
  const stepsOf = ({ steps, failed_step: id }) => steps.map((step) => (step.id === id ? notYet(step) : step))
  return { ...task, attempts: task.attempts.map((one) => (one.is_not_yet ? { ...notYet(one), steps: stepsOf(one) } : one)) }
}

// The icon as the address of an image: white on a disc, as a browser's tab shows it on any background.
export function stateImage(state) {
  const { is, path } = STATES[state] ?? UNKNOWN
  const svg = `<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 16 16"><circle cx="8" cy="8" r="8" fill="${DISCS[is]}"/>`
    + `<path d="${path}" fill="none" stroke="#fff" stroke-width="2" stroke-linecap="round" stroke-linejoin="round"/></svg>`
  return `data:image/svg+xml,${encodeURIComponent(svg)}`
}

export function stateIcon(state) {
  const { is, path } = STATES[state] ?? UNKNOWN
  return h('svg', { class: ['icon', `is-${is}`], viewBox: '0 0 16 16', 'aria-hidden': 'true' },
    h('circle', { cx: 8, cy: 8, r: 7 }), h('path', { d: path }))
}

export function stateMark(state, word = wordOf(state)) {
  return h('span', { class: ['state', `is-${colourOf(state)}`] }, stateIcon(state), h('span', { class: 'word' }, word))
}
