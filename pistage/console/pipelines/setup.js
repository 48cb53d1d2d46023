// @ts-check
// The setup section of a pipeline's page: its start button, pipeline file, schedules and environments.

import { may } from '../access.js'
import { get } from '../api.js'
import { h } from '../dom.js'
import { editor } from '../editor.js'
import { upTo } from '../listed.js'
import { inText } from '../marks.js'
import { address, link } from '../router.js'
import { commitLink } from '../run/git.js'
import { said } from '../said.js'
import { runNow } from '../schedules/run.js'
import { pathOfRepository } from '../start/manual.js'
import { since } from '../time.js'
import { watched } from '../watched.js'

/**
 * @typedef {{text: string, origin: unknown, start?: string, isManual?: boolean, repository?: string, file?: string, problem?: string}} Definition
 * @typedef {{name: string, cron: string, timezone: string, is_enabled: boolean, next: string[]} & Record<'repository' | 'file' | 'action' | 'definition', string?>} Schedule
 * @typedef {{name: string, scope: string, waiting: number, current: {name: string, number: number, state: string, commit: string?, begun_at: string}?}} Environment
 */

const LISTED_MAX = 2000
const ENVIRONMENTS_SHOWN = 20

/**
 * Create the setup section. Returns null for visitors, who may not see it.
 * @param {string} name @param {import('../listed.js').Frame} frame
 */
export function setupOf(name, frame) {
  if (!may('viewer')) return null
  /** @type {{value: Definition?, close: () => void}} */
  const definition = watched(frame, (/** @type {AbortSignal} */ signal) => loadDefinition(name, signal), ['action', 'repository'])
  /** @type {{value: {items: Schedule[]}?, close: () => void}} */
  const schedules = watched(frame, (/** @type {AbortSignal} */ signal) => upTo(LISTED_MAX, '/schedules', signal), ['schedule'])
  /** @type {{value: {items: Environment[]}?, close: () => void}} */
  const environments = watched(frame, (/** @type {AbortSignal} */ signal) => get('/environments', { pipeline: name, limit: ENVIRONMENTS_SHOWN }, { signal }), ['run', 'environment'])

  /** @param {Schedule} one */
  const isOwn = (one) => (one.file ? one.repository === definition.value?.repository && one.file === definition.value?.file : (one.action ?? one.definition) === name)
  /** @param {Schedule} schedule @param {number} _ @param {Schedule[]} all */
  function runButton({ name: schedule, file }, _, all) {
    const path = `/schedules/${encodeURIComponent(schedule)}`
    const click = () => get(`${path}/source`, { inputs: 1 }).then((source) => runNow(frame, path, source, Boolean(file)), frame.miss)
    return h('button', { key: path, class: 'main', on: { click } }, all.length > 1 ? inText`Run ${schedule} now` : 'Run now')
  }
  return {
    close() {
      for (const one of [definition, schedules, environments]) one.close()
    },
    /**
     * Render the start button. Prefer running a schedule, which has the current pipeline file and parameters, unlike
     * the last run. A registered action has its own form.
     */
    startButton() {
      const own = schedules.value?.items.filter((one) => isOwn(one) && !one.action) ?? []
      if (own.length && !definition.value?.isManual) return may('runner') && own.map(runButton)
      return definition.value?.start && link(definition.value.start, 'Start', { class: 'button main' })
    },
    view() {
      const own = schedules.value?.items.filter(isOwn) ?? []
      const deployed = environments.value?.items ?? []
      return h('div', { key: 'setup', class: 'columns part' }, definition.value && definitionView(definition.value),
        h('div', {}, own.length > 0 && listView('Schedules', own.map(scheduleLine)),
          deployed.length > 0 && listView('Environments', deployed.map(environmentLine))))
    },
  }
}

/**
 * Load the pipeline file from the default branch, or else from the last run. Returns null if neither exists.
 * @param {string} name @param {AbortSignal} signal @returns {Promise<Definition?>}
 */
async function loadDefinition(name, signal) {
  const [{ items: [last] }, repositories] = await Promise.all([get('/runs', { name, limit: 1 }, { signal }), upTo(LISTED_MAX, '/repositories', signal)])
  const repository = repositories.items.map((one) => one.name).findLast((one) => name.startsWith(`${one}/`))
  let problem = ''
  let defaultBranch = ''
  if (repository) {
    /** @type {import('../start/manual.js').Files?} */
    const files = await get(`${pathOfRepository(repository)}/pipelines`, {}, { signal }).catch((error) => {
      problem = error.message
      return null
    })
    defaultBranch = files?.git.branch ?? ''
    const found = files?.items.find((one) => one.name === name)
    if (files && found) {
      const { file } = found
      const origin = [h('code', {}, file), ' on ', h('bdi', {}, files.git.branch), ' at ', commitLink(files.git),
        !found.is_manual && ['. To start it by hand, add ', h('code', {}, 'manual: true'), ' to its ', h('code', {}, 'on'), '.']]
      return { text: found.definition, origin, repository, file, isManual: found.is_manual, start: found.is_manual ? address('start', { repository, file }) : undefined }
    }
  }
  if (!last) return null
  const source = await get(`/runs/${last.id}/source`, {}, { signal })
  const { git, action } = source
  const definition = { text: source.definition, origin: ['As used in run ', link(address(['runs', last.id]), `#${last.number}`)], problem }
  if (!git?.repository) return { ...definition, start: address('start', action ? { action } : { run: last.id }) }
  const ofFile = { repository: git.repository, file: git.file }
  if (problem) return { ...definition, ...ofFile, start: address('start', ofFile) }
  const isOfOtherBranch = repository && git.branch && git.branch !== defaultBranch
  return isOfOtherBranch ? { ...definition, start: address('start', { ...ofFile, branch: git.branch }) } : definition
}

/** @param {Definition} definition */
const definitionView = ({ text, origin, problem }) => h('section', { class: 'definition', 'aria-label': 'Pipeline source' }, h('h2', {}, 'Pipeline file'),
  problem && h('p', { class: 'is-failed' }, 'Cannot read the repository: ', h('bdi', {}, said(problem))),
  h('p', { class: 'quiet' }, origin), editor({ id: 'definition', label: 'Pipeline file', text }))

/** @param {string} title @param {unknown[]} lines */
const listView = (title, lines) => h('section', { key: title, 'aria-label': title }, h('h2', {}, title),
  h('ul', { class: 'sheet lines-of' }, lines.map((one) => h('li', {}, one))))

/** @param {Environment} environment */
const environmentLine = ({ name, scope, current, waiting }) => [
  link(address(['environments', name], { repository: scope }), h('bdi', {}, name)),
  h('span', { class: 'reason' }, current
    ? [h('bdi', {}, `${current.name}#${current.number}`), current.commit && [' at ', commitLink({ commit: current.commit })], ` ${current.state}, `, since(current.begun_at)]
    : 'nothing deployed yet', waiting > 0 && `; ${waiting} waiting`)]

/** @param {Schedule} schedule */
const scheduleLine = ({ name, cron, timezone, is_enabled: isEnabled, next: [at] }) => [
  link(address(['schedules', name]), h('bdi', {}, name)),
  h('span', { class: 'reason' }, h('code', {}, cron), ` ${timezone}`, isEnabled ? at && [', next ', since(at)] : ', paused')]
