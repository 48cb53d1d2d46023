// @ts-check
// The form that backfills a range of dates. A dry run counts the runs before they can be started.

import { send } from '../api.js'
import { dialog } from '../dialog.js'
import { h } from '../dom.js'
import { said } from '../said.js'

const TYPING_MS = 300
const SELECTIONS = [['missing', 'Times that have not run'], ['failed', 'Times that failed'], ['', 'All times, even those that succeeded']]

/** @param {import('../listed.js').Frame} frame @param {string} path The schedule's API path. @param {string} zone */
export function openBackfill(frame, path, zone) {
  /** @type {{body?: object, times?: string[], problem?: any, isCounting?: boolean}} Every edit replaces it. */
  let preview = {}
  /** @param {{currentTarget: HTMLFormElement}} event */
  const input = ({ currentTarget: form }) => {
    const { from, to, only, parallel, stop } = Object.fromEntries(new FormData(form))
    const body = { from, to, only: only || null, parallel: Number(parallel), stop_on_failure: Boolean(stop) }
    const mine = (preview = { body, isCounting: Boolean(from && to) })
    frame.draw()
    setTimeout(async () => {
      if (mine !== preview || !mine.isCounting) return
      const answer = await send('POST', `${path}/backfill`, { ...body, dry_run: true }).catch((problem) => ({ problem }))
      if (mine === preview) preview = { body, times: answer.times, problem: answer.problem }
      frame.draw()
    }, TYPING_MS)
  }
  /** @param {SubmitEvent} event */
  const submit = async (event) => {
    event.preventDefault()
    const counted = preview
    if (!counted.times?.length) return
    const busy = (preview = { isCounting: true }) // a second click starts nothing
    frame.draw()
    if (await frame.act('Backfill started', 'POST', `${path}/backfill`, counted.body)) dialog.close()
    else if (preview === busy) preview = counted
    frame.draw()
  }
  const summary = () => {
    const { times, problem, isCounting } = preview
    if (problem) return h('span', { class: 'is-failed' }, said(problem.message), h('span', { class: 'reason' }, said(problem.hint ?? '')))
    if (!times) return isCounting ? 'Checking …' : 'Choose both dates to see how many runs would start.'
    const [first, last] = [times[0], times.at(-1)].map((time) => time?.slice(0, 19).replace('T', ' '))
    return times.length ? `${runsOf(times)} would start, for ${first}${times.length > 1 ? ` to ${last}` : ''}.` : 'No times in this range match.'
  }
  dialog.open('Backfill a range', () => h('form', { class: 'fields', on: { input, submit } },
    h('p', { class: 'hint' }, 'Both dates are included, in the time zone ', h('bdi', {}, zone), '.'),
    h('label', {}, 'From', h('input', { type: 'date', name: 'from', required: true })),
    h('label', {}, 'To', h('input', { type: 'date', name: 'to', required: true })),
    h('label', {}, 'Times to run', h('select', { name: 'only' }, SELECTIONS.map(([value, text]) => h('option', { value }, text)))),
    h('label', {}, 'Runs at a time', h('input', { type: 'number', name: 'parallel', min: 1, value: 1, required: true })),
    h('label', { class: 'check' }, h('input', { type: 'checkbox', name: 'stop' }), 'Stop at the first failure'),
    h('div', { role: 'status' }, summary()),
    h('button', { class: 'main', disabled: !preview.times?.length }, preview.times?.length ? `Start ${runsOf(preview.times)}` : 'Start runs')))
}

/** @param {string[]} times */
const runsOf = ({ length }) => (length === 1 ? '1 run' : `${length} runs`)
