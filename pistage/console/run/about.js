// What belongs to the whole run: its tests, its artifacts, and its details, such as what it was given and its plan.

import { may } from '../access.js'
import { addressOf, get } from '../api.js'
import { h, inParts } from '../dom.js'
import { apart } from '../marks.js'
import { badge } from '../pieces.js'
import { address, link } from '../router.js'
import { plain } from '../said.js'
import { isOver } from '../states.js'
import { table } from '../table.js'
import { duration, time } from '../time.js'
import { bytes } from '../units.js'
import { artifactsOf } from './artifacts.js'
import { commitFacts } from './commit.js'
import { debuggedText } from './holds.js'
import { parametersOf, stepsOf } from './plan.js'
import { problemsOf } from './problems.js'
import { summariesOf } from './summaries.js'
import { sentence } from './words.js'

const SMALL = 100 // tasks: what a larger run left is fetched once it is over

// `views(run)` are those of the page that it has something for. `hrefOf(query)` is an address of that page.
export function aboutOf(frame, hrefOf) {
  let left = null // how far the run was when its artifacts and reports were fetched
  const answers = new Map() // path → its answer, or null until that has come
  const artifacts = artifactsOf(frame)
  const problems = problemsOf(frame, hrefOf)
  const summaries = summariesOf(frame)
  const opened = new Set() // names of tasks whose plan is shown, and null for the plan itself

  const miss = (error) => {
    if (error.code === 'unreachable') left = null // all is fetched again when the run is
    frame.miss(error)
  }
  // Details are fetched when somebody looks at them.
  function answerOf(path) {
    if (!answers.has(path)) {
      answers.set(path, null)
      get(path).then((answer) => { answers.set(path, answer); frame.draw() }, miss)
    }
    return answers.get(path)
  }
  function load(run) {
    if (left === null) for (const [path, answer] of answers) if (answer === null) answers.delete(path)
    const ended = isOver(run.state) ? 'all' : run.tasks.length <= SMALL ? endedOf(run) : 'none'
    if (ended === left) return
    left = ended
    if (ended === 'none') return
    artifacts.load(run).catch(miss)
    problems.load(run).catch(miss)
    summaries.load(run).catch(miss)
  }
  const toggle = (name) => ({ target }) => {
    opened[target.open ? 'add' : 'delete'](name)
    frame.draw()
  }
  function details(run) {
    const part = (title, ...content) => h('section', { key: title, class: 'sheet', 'aria-label': title }, h('h2', {}, title), content)
    const once = (path, view) => (answerOf(path) ? view(answerOf(path)) : h('p', { class: 'quiet' }, 'Loading …'))
    const notes = notesOf(run)
    return h('div', { key: 'details', class: 'about' },
      notes.length > 0 && part('Notes', notes.map((note) => h('p', {}, h('bdi', {}, note)))),
      may('viewer') && part('Parameters', once(`/runs/${run.id}/source`, (source) => given(source.with))),
      run.git && part('Commit details', commitFacts(run.git)),
      part('Logs and notifications', kept(run, may('viewer') ? answerOf('/retention')?.items : null),
        run.notices.map((notice) => h('p', { key: notice.delivery }, noticeLine(notice))),
        may('viewer') && isOver(run.state) && !run.notices.length && h('p', { class: 'quiet' }, 'No notifications were sent. ', link(address('triggers'), 'Notification channels'))),
      may('viewer') && h('details', { key: 'plan', class: 'sheet', open: opened.has(null), on: { toggle: toggle(null) } }, h('summary', {}, 'Plan'),
        opened.has(null) && once(`/runs/${run.id}/plan`, ({ plan }) => planView(run, plan, opened, toggle))))
  }
  const views = (run) => [problems.tab(), summaries.tab(), artifacts.tab(), {
    name: 'details', word: 'Details', mark: run.notes.length > 0 && badge(run.notes.length === 1 ? '1 note' : `${run.notes.length} notes`), view: details,
  }]
  return { load, views }
}

const notesOf = ({ notes, debugged }) => [...notes.map(sentence), ...(debugged ? [debuggedText(debugged)] : [])]

const endedOf = (run) => run.tasks.reduce((count, { attempts }) => count + attempts.filter(({ finished_at: end }) => end).length, 0)

const code = (text) => h('code', { class: 'value' }, h('bdi', {}, text))

function given(values) {
  const entries = Object.entries(values)
  if (!entries.length) return h('p', { class: 'quiet' }, 'No parameters were passed.')
  return h('dl', {}, entries.map(([name, value]) => h('div', { key: name },
    h('dt', {}, h('bdi', {}, name)), h('dd', {}, typeof value === 'string' ? code(value) : ['from secret ', code(value.from_secret)]))))
}

const sourceText = (origin) => origin.replace(/^with of the definition$/, 'with of the pipeline file').replace(/^with beside/, 'with next to').replace(/^with/, ' key')

// Of `with`, the key, nobody should read a word.
const originView = (origin) => (origin.startsWith('with ') ? [h('code', {}, 'with'), h('bdi', {}, sourceText(origin))] : h('bdi', {}, origin))

function planView(run, plan, opened, toggle) {
  const parameters = (list) => list.length > 0 && table(['Parameter', 'Value', 'Source'], list.map(({ name, value, origin }) =>
    h('tr', {}, h('td', {}, code(name)), h('td', {}, code(value)), h('td', {}, originView(origin)))))
  return [
    h('p', {}, h('a', { href: addressOf(`/runs/${run.id}/plan`), target: '_blank' }, 'View as JSON')),
    plan.tasks.map((task) => h('details', { key: task.name, open: opened.has(task.name), on: { toggle: toggle(task.name) } },
      h('summary', {}, h('bdi', {}, task.name), task.needs.length > 0 && h('span', { class: 'quiet' }, ` after ${task.needs.map(apart).join(', ')}`)),
      opened.has(task.name) && [
        stepsOf(task).map((step) => h('div', { key: step.id, class: 'planned' },
          h('p', { class: 'quiet' }, h('bdi', {}, `${apart(step.name)}${step.image ? ` · ${step.image}` : ''}`)), h('pre', { tabindex: 0 }, step.does))),
        parameters(parametersOf(task)),
      ])),
  ]
}

function kept(run, retention) {
  const output = run.output_bytes === null ? '' : ` (${bytes(run.output_bytes)})`
  if (run.output_dropped_at) return h('p', {}, 'Logs were deleted at ', time(run.output_dropped_at), `: ${run.output_dropped_reason}.`)
  if (run.is_pinned) return h('p', {}, `Logs${output} are kept until the run is unpinned.`)
  const rule = retention?.find(({ name }) => name === run.name) ?? retention?.find(({ name }) => name === '*')
  if (!rule) return output && h('p', {}, `Log size: ${bytes(run.output_bytes)}.`)
  const bounds = [
    rule.age_s !== null && `for ${duration(rule.age_s * 1000)}`,
    rule.runs_max !== null && `for the last ${rule.runs_max} runs`,
    rule.bytes_max !== null && `up to ${bytes(rule.bytes_max)} per pipeline`,
  ].filter(Boolean)
  return h('p', {}, `Logs${output} are kept ${bounds.join(', ') || 'indefinitely'}.`)
}

function noticeLine(notice) {
  const to = notice.receiver ?? notice.url
  const tries = notice.tries > 1 ? ` after ${notice.tries} attempts` : ''
  return [h('bdi', {}, to), `: ${notice.state}${tries}`, notice.reason && inParts`, ${plain(notice.reason)}`, notice.due_at && !notice.ended_at && [', next attempt at ', time(notice.due_at)]]
}
