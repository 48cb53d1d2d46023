// Start a run: choose what, give it its parameters, see the plan. Also what ran before, with changes.

import { may } from '../access.js'
import { get, randomKey, send } from '../api.js'
import { confirm } from '../dialog.js'
import { h } from '../dom.js'
import { editor, editorHint, findingList } from '../editor.js'
import { fieldsOf, inputForm, valuesToSend } from '../form.js'
import { apart } from '../marks.js'
import { errorView } from '../notices.js'
import { address, go, link } from '../router.js'
import { checking } from '../start/checking.js'
import { choice } from '../start/choice.js'
import { addressOfText, draftFor, forget, isChanged, keep, ofText } from '../start/draft.js'
import { addressAgain, manualSheet } from '../start/manual.js'
import { planOf } from '../start/order.js'
import { repositoryChoice } from '../start/pipelines.js'
import { duration, time } from '../time.js'

const MISSING = ['missing-input', 'missing-parameter']
const HOLDS_S = [600, 1800, 7200, 28_800]
const READS_DATE = /\bschedule\.(at|date|previous)\b|PISTAGE_SCHEDULE/
const SOURCES = ['action', 'run', 'schedule', 'example', 'new']

const hasSource = ({ query }) => SOURCES.some((name) => query.has(name)) || Boolean(query.get('repository'))

export function open(place, frame) {
  const isChoice = !hasSource(place)
  const page = isChoice ? choice(frame) : pageOf(place.query, frame)
  const drop = (event) => {
    event.preventDefault()
    if (!may('editor')) return
    const [file] = event.dataTransfer.files
    if (file) file.text().then((text) => go(addressOfText(text)), frame.fail)
    else if (event.dataTransfer.getData('text')) go(addressOfText(event.dataTransfer.getData('text')))
  }
  const paste = (event) => {
    const text = event.clipboardData.getData('text')
    if (!may('editor') || event.target.closest?.('input, textarea, select, dialog') || !text.trim()) return
    event.preventDefault()
    go(addressOfText(text))
  }
  if (isChoice) addEventListener('paste', paste)
  return {
    title: 'Start a run',
    move: (to) => isChoice && !hasSource(to),
    close() {
      removeEventListener('paste', paste)
      page.close()
    },
    view: () => h('div', { class: 'start', on: { dragover: (event) => event.preventDefault(), drop } }, page.view()),
  }
}

function pageOf(query, frame) {
  if (!query.get('repository')) return sheet(query, frame)
  return query.has('file') ? manualSheet(query, frame) : repositoryChoice(query.get('repository'), frame)
}

// One thing that is about to be started.
function sheet(query, frame) {
  let draft = null
  let problem = null // why it did not start
  let isBusy = false
  let setUp = null // the triggers that were set up instead of a run
  let priority = ''
  let hold = '' // seconds
  let sent = null // the last request: asked again after a break, it makes no second run
  let isTried = false // before that, nobody is blamed for what is still missing

  const given = () => valuesToSend(fields(), draft.values)
  // A runner gives the declared inputs, and nothing else.
  const fields = () => (may('editor') ? fieldsOf(checked.found?.inputs, checked.found?.parameters_needed, [...draft.values.keys()]) : fieldsOf(checked.found?.inputs))
  const body = () => ({
    ...(draft.action ? { action: draft.action } : { definition: draft.text }), with: given(),
    ...(draft.startNode && { start_node: draft.startNode }), ...(draft.isUntrusted && { untrusted: true }),
  })
  const checked = checking(frame, body)
  const plan = planOf(frame)

  const changed = () => {
    keep(query, draft, fields().filter(({ writeOnly }) => writeOnly).map(({ name }) => name))
    problem = null
    checked.soon()
    frame.draw()
  }
  const change = (name, value) => {
    if (value === undefined) draft.values.delete(name)
    else draft.values.set(name, value)
    changed()
  }
  const begin = async () => {
    try {
      draft = await draftFor(query)
      frame.draw()
      await checked.now()
    } catch (error) {
      problem = error
      frame.draw()
    }
  }
  const drop = () => {
    forget(query)
    problem = null
    begin()
  }
  begin()

  const keyFor = (text) => {
    if (sent?.text !== text) sent = { text, key: randomKey() }
    return sent.key
  }
  const start = async (isNow, mayReplace = false) => {
    if (isBusy) return
    isBusy = isTried = true
    problem = null
    frame.draw()
    try {
      const asked = { ...body(), ...(hold && isNow && { hold_s: Number(hold) }) } // runs of a trigger are never held
      const made = await send('POST', '/runs', asked, { now: isNow, create_only: !isNow && !mayReplace }, { key: keyFor(JSON.stringify(asked)) })
      forget(query)
      sent = null
      if (made.id) {
        if (priority !== '') await send('POST', `/runs/${made.id}/priority`, { priority: Number(priority) }).catch(frame.fail)
        go(address(['runs', made.id]))
      } else setUp = made
    } catch (error) {
      if (error.changes?.length) confirm('Change all future runs', changesView(error.changes), 'Apply changes', () => start(false, true))
      else problem = error
    }
    isBusy = false
    frame.draw()
  }
  const editText = async () => {
    const { text } = await get(`/actions/${encodeURIComponent(draft.action)}`)
    draft = { ...ofText(text), values: draft.values, isUntrusted: draft.isUntrusted }
    changed()
  }

  const buttons = () => {
    const { schedules = [], after = [] } = checked.found?.triggers ?? {}
    const isTriggered = !draft.action && !draft.isUntrusted && schedules.length + after.length > 0
    const isEditing = isTriggered && query.has('schedule') // only the “Change” of a schedule leads here
    const does = schedules.length ? 'Save schedule' : 'Save trigger'
    return [
      draft.commit !== undefined && h('p', {}, `This run is not tied to commit ${draft.commit.slice(0, 7)}. It has no checkout, posts no commit status, `,
        'and cannot use the repository’s secrets or caches. To run the commit again, ', link(address(['runs', query.get('run')]), 'retry the original run'),
        draft.git?.repository && (draft.git.branch || draft.git.tag) && [' or ', link(addressAgain({ id: query.get('run'), git: draft.git }), 'start it by hand with other inputs')], '.'),
      query.has('run') && READS_DATE.test(draft.text) && h('p', {}, 'This run has today’s logical date. To repeat an earlier day, select it on the page of its schedule.'),
      draft.isUntrusted && h('p', {}, 'This run will be untrusted because the original run is untrusted.'),
      isTriggered && h('p', {}, schedules.length ? 'This pipeline has a schedule.' : `This pipeline runs after ${after.map(apart).join(', ')}.`, ' “Run once now” does not change any trigger.'),
      h('p', { class: 'actions' },
        h('button', { form: 'start', class: [!isEditing && 'main'], disabled: isBusy, title: 'Ctrl-Enter' }, isBusy ? 'Starting …' : isTriggered ? 'Run once now' : 'Start'),
        isTriggered && h('button', { type: 'button', class: [isEditing && 'main'], disabled: isBusy, on: { click: () => start(false) } }, does),
        isChanged(query) && h('button', { type: 'button', on: { click: drop } }, 'Discard changes')),
    ]
  }
  const extras = ({ last }) => last && may('editor') && h('details', { key: 'extras' }, h('summary', {}, 'More options'),
    h('div', { class: 'field' }, h('label', { for: 'start-node' }, 'Start from task'),
      h('select', { id: 'start-node', value: draft.startNode ?? '', on: { change: ({ target }) => { draft.startNode = target.value || null; changed() } } },
        h('option', { value: '' }, 'the first task'), last.tasks.slice(0, 500).map(({ name }) => h('option', { value: name }, name)))),
    h('div', { class: 'field' }, h('label', { for: 'hold' }, 'Pause on failure'),
      h('select', { id: 'hold', value: hold, on: { change: ({ target }) => { hold = target.value; frame.draw() } } },
        h('option', { value: '' }, 'no'), HOLDS_S.map((seconds) => h('option', { value: String(seconds) }, `for ${duration(seconds * 1000)}`))),
      h('p', { class: 'hint' }, 'Keeps the container of a failed step, so that you can open a shell and resume the step.')),
    h('div', { class: 'field' }, h('label', { for: 'priority' }, 'Priority'),
      h('input', { id: 'priority', type: 'number', min: 0, max: 1000, placeholder: last.priority, value: priority, on: { input: ({ target }) => { priority = target.value; frame.draw() } } }),
      h('p', { class: 'hint' }, 'Runs with a higher priority start first.')))

  const view = () => {
    if (!draft) return [h('h1', {}, 'Start a run'), problem ? errorView(problem) : h('p', { class: 'quiet' }, 'Loading …')]
    if (setUp) return setUpView(setUp)
    const { found } = checked
    const findings = found?.findings ?? []
    const shown = fields()
    const isAsking = !isTried && unfilled(shown, draft).length > 0 // what no field asks for is an error at once
    const faults = checked.faults.filter(({ code }) => !(isAsking && MISSING.includes(code)))
    const own = faults.filter(({ path }) => !path?.startsWith('with.'))
    const submit = (event) => { event.preventDefault(); start(true) }
    const keydown = (event) => { if (event.key === 'Enter' && (event.ctrlKey || event.metaKey)) { event.preventDefault(); event.currentTarget.requestSubmit() } }
    return [
      h('div', { class: 'title' }, h('h1', {}, 'Start ', h('bdi', {}, draft.action ?? found?.name ?? 'a run'), query.has('run') && ' again'),
        link(address('start'), 'Start something else')),
      // Buttons of the graph stand outside the form: they start nothing.
      h('div', { class: 'columns' },
        h('form', { id: 'start', novalidate: true, on: { submit, keydown } },
          draft.action
            ? h('p', {}, h('bdi', {}, found?.inputs?.description), ' ', link(address(['actions', draft.action]), 'View source'), may('editor') && [' · ',
              h('button', { type: 'button', class: 'as-link', on: { click: () => editText().catch(frame.fail) } }, 'Edit for this run')])
            : [editor({ id: 'definition', label: 'Pipeline file', text: draft.text, findings: [...findings, ...own], change: (text) => { draft.text = text; changed() } }),
              editorHint('definition'), findingList(findings, 'definition')],
          shown.length > 0 && h('fieldset', {}, h('legend', {}, 'Parameters'), inputForm({ fields: shown, values: draft.values, findings: faults, change })),
          extras(checked)),
        h('div', { class: 'beside' }, problem && errorView(problem), buttons(),
          plan.view(checked, planless(found, own, shown, draft))))]
  }
  return {
    view,
    close: checked.close,
  }
}

const unfilled = (fields, { values }) => fields.filter(({ name, isRequired, default: known }) => isRequired && known === undefined && !values.get(name))

function planless(found, faults, fields, draft) {
  const missing = unfilled(fields, draft)
  if (!found) return h('p', { class: 'quiet' }, 'Loading …')
  if (missing.length) return h('p', { class: 'quiet' }, `To see the plan, enter a value for ${missing.map(({ name }) => apart(name)).join(', ')}.`)
  return faults.length ? findingList(faults, 'definition') : h('p', { class: 'quiet' }, 'Fix the errors to see the plan.')
}

function changesView(changes) {
  return changes.map(({ kind, name, field, description }, at) => [at > 0 && h('br', {}), `${kind} ${apart(name)}, ${apart(field)}: ${apart(description)}`])
}

function setUpView({ schedules, after, changes }) {
  return [
    h('div', { class: 'title' }, h('h1', {}, changes?.length ? 'Triggers updated' : 'Triggers saved')),
    changes?.length > 0 && h('p', {}, changesView(changes)),
    h('p', {}, 'No run was started.'),
    schedules.map((one) => h('p', {}, 'The pipeline runs on the schedule ', link(address(['schedules', one.name]), one.name), one.next.length > 0 && [', next at ', time(one.next[0])])),
    after && h('p', {}, 'The pipeline runs ', link(address('triggers'), 'after other pipelines'), '.'),
    h('p', {}, link(address('start'), 'Start something else', { class: 'button' })),
  ]
}
