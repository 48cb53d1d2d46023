// @ts-check
// Renders a deployment as table cells or as a one-line summary.

import { h } from '../dom.js'
import { badge } from '../pieces.js'
import { address, link } from '../router.js'
import { commitLink } from '../run/git.js'
import { nameOf } from '../run/name.js'
import { personOf } from '../run/starter.js'
import { stateMark } from '../states.js'
import { since } from '../time.js'

/**
 * @typedef {object} Deployment As in the API.
 * @property {string} run_id
 * @property {string} name
 * @property {number} number
 * @property {string} task
 * @property {boolean} has_run
 * @property {string} state
 * @property {string} reason
 * @property {string?} ref
 * @property {string?} commit
 * @property {string} started_by
 * @property {string?} approved_by
 * @property {boolean} [is_good]
 * @property {string?} repository
 * @property {boolean} is_rollback
 * @property {boolean} is_retirement
 * @property {string} created_at
 * @property {string?} begun_at
 */

/** @type {Record<string, string>} For each deployment-only state, the task state whose icon and color it uses. */
const LOOKS = { waiting: 'queued', superseded: 'skipped', refused: 'failed' }

/** @param {Deployment} one */
export const markOf = ({ state }) => stateMark(LOOKS[state] ?? state, state)

/** @param {Deployment} one */
export const runOf = (one) => [
  one.has_run ? link(address(['runs', one.run_id], { task: one.task }), nameOf(one)) : nameOf(one),
  one.is_rollback && [' ', badge('rollback', 'waiting')],
  one.state === 'succeeded' && one.is_good === false && !one.is_retirement && [' ', badge('tests not passed', 'waiting')],
  one.is_retirement && [' ', badge('retirement')]]

/** @param {Deployment} one */
export const versionOf = ({ ref, commit }) => [
  ref && [h('bdi', { class: 'label' }, ref.replace(/^refs\/tags\//, 'tag ').replace(/^refs\/(heads\/)?/, '')), ' '],
  commit && commitLink({ commit })]

/** @param {Deployment} one */
export const peopleOf = ({ started_by: starter, approved_by: approver }) => [
  h('bdi', {}, personOf(starter)), approver && h('span', { class: 'reason' }, 'approved by ', h('bdi', {}, personOf(approver)))]

/** @param {Deployment} one */
export const timeOf = (one) => since(one.begun_at ?? one.created_at)

/** @param {Deployment} one */
export const summaryOf = (one) => [runOf(one), ' ', versionOf(one), ' ', markOf(one)]
