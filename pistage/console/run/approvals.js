// @ts-check
// Approvals: the card of a task that awaits approval, the approval dialog, and the recorded decision.

import { may } from '../access.js'
import { askWhoseAccount } from '../accounts/links.js'
import { get } from '../api.js'
import { dialog } from '../dialog.js'
import { h } from '../dom.js'
import { changesOf, loadChanges } from '../environments/changes.js'
import { fieldsOf, inputForm, valuesToSend } from '../form.js'
import { inText } from '../marks.js'
import { remedyView } from '../remedies.js'
import { address, link } from '../router.js'
import { facts } from '../table.js'
import { ago, time } from '../time.js'
import { inputOf } from './caption.js'
import { face } from './git.js'
import { debuggedText } from './holds.js'
import { nameOf } from './name.js'
import { personOf } from './starter.js'
import { neededSummaries } from './summaries.js'
import { sentence } from './words.js'

/**
 * @typedef {object} Frame The services that every page receives.
 * @property {() => void} draw
 * @property {(text: string) => void} say
 * @property {(error: unknown) => void} miss
 * @property {(said: string, method: string, path: string, body?: object) => Promise<object | null>} act
 * @typedef {object} Approval The `approval` field of a task.
 * @property {string} state
 * @property {string} message
 * @property {string | null} decided_by
 * @property {string | null} decided_at
 * @property {string} comment
 * @property {Record<string, string>} inputs
 * @property {string} [unknown_starter]
 * @property {string | null} [first_approver]
 * @typedef {object} Waiting An item of `GET /approvals`.
 * @property {string} run_id
 * @property {string} name
 * @property {number} number
 * @property {string} owner
 * @property {string | null} [opened_by]
 * @property {string | null} [pushed_by]
 * @property {import('./types.js').Debugged | null} [debugged]
 * @property {import('./git.js').Git | null} [git]
 * @property {string | null} [environment]
 * @property {string} [title]
 * @property {string} task
 * @property {string} message
 * @property {string} reason
 * @property {{who: string, why: string, remedies: {hint: string, remedy: import('../remedies.js').Remedy}[]}} [explanation]
 * @property {string | null} [first_approver]
 * @property {Record<string, string>} inputs
 * @property {string} until
 * @property {string[]} secrets
 * @property {boolean} may_approve
 * @property {string} refusal
 * @property {{properties: Record<string, object>} | null} schema
 */

const COMMENT_CHARS_MAX = 1000
const OF_RUN_MAX = 100

/**
 * Manage the approval cards of a run page. Call `load` each time the run is reloaded.
 * @param {Frame} frame @param {(task: string) => void} changed
 */
export function approvalsOfRun(frame, changed) {
  /** @type {Waiting[]} */
  let waiting = []
  let turn = 0
  return {
    /** @param {{id: string, awaits_approval?: string[]}} run */
    async load(run) {
      const mine = ++turn
      try {
        const { items } = run.awaits_approval?.length && may('viewer') ? await get('/approvals', { run: run.id, limit: OF_RUN_MAX }) : { items: [] }
        if (mine !== turn) return
        waiting = items
        frame.draw()
      } catch (error) {
        frame.miss(error)
      }
    },
    /**
     * Render the approval card of a task or, for a matrix job, of its matrix.
     * @param {import('./types.js').Task} task
     */
    view({ name, leg_of: matrix }) {
      const one = waiting.find(({ task }) => task === (matrix ?? name))
      return one && approvalCard(one, frame, () => changed(name))
    },
  }
}

/** @param {Waiting} one @param {Frame} frame @param {() => void} changed Called after a decision. */
export function approvalCard(one, frame, changed, { hasChanges = true } = {}) {
  /** @param {string} word @param {boolean} isRejected */
  const button = (word, isRejected) => h('button', {
    class: !isRejected && 'main', 'aria-label': inText`${word} ${one.task}`, on: { click: () => decide(one, isRejected, frame, changed) },
  }, word)
  /** @param {string[]} names */
  const labels = (names) => names.length > 0 && names.map((name) => h('span', { class: 'label' }, name))
  return h('section', { key: `${one.run_id}/${one.task}`, class: 'sheet card', 'aria-label': inText`Approval of ${one.name}#${one.number}/${one.task}` },
    h('h2', {}, h('bdi', {}, one.task), link(address(['runs', one.run_id], { task: one.task }), nameOf(one))),
    one.message && h('p', {}, h('bdi', {}, one.message)),
    explanationOf(one, frame, changed),
    facts([
      ['Environment', one.environment && link(address(['environments', one.environment], { repository: one.git?.repository }), h('bdi', {}, one.environment))],
      ['Title', one.title && h('bdi', {}, one.title)],
      ['Parameters', inputOf(one) && h('bdi', {}, inputOf(one))],
      ['Commit', one.git && [face(one.git), h('bdi', { class: 'reason' }, one.git.subject)]],
      askerOf(one),
      ['Debugged', one.debugged && h('bdi', { class: 'is-waiting' }, debuggedText(one.debugged))],
      ['First approved by', one.first_approver && h('bdi', {}, [one.first_approver, ...Object.entries(one.inputs).map((pair) => pair.join(' = '))].join(', '))],
      ['Secrets', labels(one.secrets)],
      ['Inputs', labels(Object.keys(one.schema?.properties ?? {}))],
      ['Expires', [time(one.until), ` (${ago(one.until)})`]],
    ]),
    hasChanges && neededSummaries(one, frame.draw),
    hasChanges && one.environment && changesOf(one, frame.draw),
    one.may_approve
      ? h('p', { class: 'actions' }, button('Approve', false), button('Reject', true))
      : h('p', { class: 'quiet' }, h('bdi', {}, sentence(`you cannot approve or reject this task: ${one.refusal}`))))
}

/**
 * Render who can approve, why others cannot, and the remedies. An older master sends only a reason.
 * @param {Waiting} one @param {Frame} frame @param {() => void} changed
 */
function explanationOf({ explanation, reason }, frame, changed) {
  if (!explanation) return h('p', { class: 'is-waiting' }, h('bdi', {}, sentence(reason)))
  /** @param {import('../remedies.js').Remedy} remedy */
  const forOperator = (remedy) => remedy.code === 'link_pusher' && may('operator')
    && h('button', { on: { click: () => askWhoseAccount(frame, remedy, changed) } }, 'Link it to another user')
  return [
    h('p', { class: 'is-waiting' }, h('bdi', {}, explanation.who), ' ', h('bdi', {}, explanation.why)),
    explanation.remedies.map(({ remedy, hint }) => h('p', { class: 'actions' }, h('span', {}, remedyView(remedy, hint)), forOperator(remedy))),
  ]
}

/**
 * Return the label and name of the user who caused the run. For a repository run this is not the owner, who only added
 * the repository.
 * @param {Waiting} one
 */
function askerOf({ opened_by: opener, pushed_by: pusher, owner }) {
  const [what, who] = opener != null ? ['Opened by', opener] : pusher != null ? ['Pushed by', pusher] : ['Started by', personOf(owner)]
  return [what, who && h('bdi', {}, who)]
}

/** @param {Waiting} one @param {boolean} isRejected @param {Frame} frame @param {() => void} changed */
function decide(one, isRejected, frame, changed) {
  const fields = isRejected ? [] : fieldsOf(one.schema)
  /** @type {Map<string, unknown>} */
  const values = new Map()
  /** @param {string} name @param {unknown} value */
  const change = (name, value) => {
    if (value === undefined) values.delete(name)
    else values.set(name, value)
    frame.draw()
  }
  /** @param {SubmitEvent} event */
  const submit = async (event) => {
    event.preventDefault()
    const comment = new FormData(/** @type {HTMLFormElement} */ (event.target)).get('comment')
    const body = { task: one.task, reject: isRejected, with: valuesToSend(fields, values), comment }
    const said = inText`${isRejected ? 'Rejected' : 'Approved'} ${one.task}`
    if (await frame.act(said, 'POST', `/runs/${one.run_id}/approve`, body)) dialog.close()
    changed()
  }
  if (one.environment) loadChanges(one, frame.draw) // another run may have deployed since the card was drawn
  const word = isRejected ? 'Reject' : 'Approve'
  dialog.open(inText`${word} ${one.task} of ${one.name}#${one.number}`, () => h('form', { class: 'fields', on: { submit } },
    one.message && h('p', {}, h('bdi', {}, one.message)),
    neededSummaries(one, frame.draw),
    one.environment && changesOf(one, frame.draw),
    inputForm({ fields, values, change }),
    h('label', {}, 'Comment', h('input', { name: 'comment', maxlength: COMMENT_CHARS_MAX, autocomplete: 'off' })),
    h('button', { class: isRejected ? 'danger' : 'main' }, `${word} task`)))
}

/**
 * Render who approved or rejected a task, when, and with which comment and inputs.
 * @param {Approval | null | undefined} approval
 */
export function decisionOf(approval) {
  if (!approval?.decided_by) return null
  return facts([
    ['Message', approval.message && h('bdi', {}, approval.message)],
    [approval.state === 'approved' ? 'Approved by' : 'Rejected by', [h('bdi', {}, personOf(approval.decided_by)), ' at ', time(approval.decided_at)]],
    ['First approved by', approval.first_approver && h('bdi', {}, approval.first_approver)],
    ['Started by', approval.unknown_starter && h('bdi', {}, sentence(approval.unknown_starter))],
    ['Comment', approval.comment && h('bdi', {}, approval.comment)],
    ...Object.entries(approval.inputs).map(([name, value]) => [`Input ${name}`, value && h('code', { class: 'value' }, h('bdi', {}, value))]),
  ])
}
