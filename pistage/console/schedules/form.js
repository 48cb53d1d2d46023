// Create or change a schedule of an action, or of a definition that it keeps.

import { get, send } from '../api.js'
import { createIf } from '../create.js'
import { h } from '../dom.js'
import { editor, editorHint, findingList } from '../editor.js'
import { inputForm, fieldsOf, valuesToSend } from '../form.js'
import { kept } from '../kept.js'
import { inText } from '../marks.js'
import { address, link } from '../router.js'
import { plain } from '../said.js'
import { saving } from '../saving.js'
import { checking } from '../start/checking.js'
import { zoneName } from '../time.js'
import { nextTimes } from './times.js'

const PAUSE_MS = 250
const OFTEN = [['0 * * * *', 'every hour'], ['0 2 * * *', 'every day at 2:00'], ['0 7 * * 1-5', 'on weekdays at 7:00'], ['0 3 * * 0', 'on Sundays at 3:00'], ['0 4 1 * *', 'on the first of each month']]
const OVERLAPS = [['skip', 'skip: do not start the new run'], ['queue', 'queue: wait for the previous run'], ['cancel-old', 'cancel-old: cancel the previous run']]
const MISSED = [['none', 'none: skip missed runs'], ['last', 'last: start the latest missed run'], ['all', 'all: start every missed run']]

const usualOverlap = (mode) => (mode === 'all' ? 'queue' : 'skip')
const zones = () => [...new Set(['UTC', ...(Intl.supportedValuesOf?.('timeZone') ?? [])])]

function valuesOf(schedule, source) {
  const { catch_up: caught } = schedule
  return {
    name: schedule.name, action: source.action ?? '', text: source.definition, startNode: source.start_node, cron: schedule.cron, timezone: schedule.timezone,
    overlap: schedule.overlap, mode: caught.mode, limit: caught.limit, window: `${caught.window_s}s`, jitter: `${schedule.jitter_s}s`,
    isOnce: schedule.is_once, given: Object.entries(source.with),
  }
}

const fresh = (action) => ({
  name: '', action: action ?? '', text: null, startNode: null, cron: '0 2 * * *', timezone: zoneName(), overlap: 'skip', mode: 'none', jitter: '0s', isOnce: false, given: [],
})

// `schedule` with its `source` are what is changed; null makes a new one, of `action` if that is known.
export function scheduleForm(frame, { schedule = null, source = null, action = null }) {
  const key = schedule ? `schedule ${schedule.name}` : `new schedule ${action ?? ''}`
  const values = kept.get(key) ?? (schedule ? valuesOf(schedule, source) : fresh(action))
  const given = new Map(values.given)
  const request = new AbortController()
  let timer = 0
  let actions = []
  let preview = null
  let wrong = null // with the crontab

  const fields = () => fieldsOf(checked.found?.inputs, checked.found?.parameters_needed, [...given.keys()])
  const body = () => ({ ...(values.text === null ? { action: values.action } : { definition: values.text }), with: valuesToSend(fields(), given), ...(values.startNode && { start_node: values.startNode }) })
  const checked = checking(frame, body)
  const look = async () => {
    try {
      preview = await get('/crontab', { cron: values.cron, timezone: values.timezone }, { signal: request.signal })
      wrong = null
    } catch (error) {
      if (error.name === 'AbortError') return
      wrong = error
    }
    frame.draw()
  }
  const set = (name, value) => {
    if (name === 'mode') { // each mode has its own defaults
      if (values.overlap === usualOverlap(values.mode)) values.overlap = usualOverlap(value)
      values.limit = values.window = ''
    }
    values[name] = value
    values.given = [...given]
    saved.keep(values)
    if (name === 'cron' || name === 'timezone') {
      clearTimeout(timer)
      timer = setTimeout(look, PAUSE_MS)
    } else if ((name === 'action' && value) || name === 'text' || name === 'given') checked.soon()
    frame.draw()
  }
  const give = (name, value) => {
    if (value === undefined) given.delete(name)
    else given.set(name, value)
    set('given', [...given])
  }
  look()
  if (values.action || values.text !== null) checked.now()
  get('/actions', {}, { signal: request.signal }).then(({ items }) => { actions = items; frame.draw() }, frame.fail)

  const setUp = async () => {
    const { with: sent, ...what } = body()
    const caught = values.mode === 'none' ? 'none' : { mode: values.mode, ...(values.limit && { limit: Number(values.limit) }), ...(values.window && { window: values.window }) }
    const said = { cron: values.cron, timezone: values.timezone, catch_up: caught, jitter: values.jitter || '0s', once: values.isOnce, with: sent, overlap: null }
    // A definition with a concurrency group refuses `overlap`, so it stays null, the default, unless somebody chose it.
    if (values.overlap !== usualOverlap(values.mode) && !(values.overlap === 'skip' && checked.plan?.concurrency)) said.overlap = values.overlap
    await send('PUT', `/schedules/${encodeURIComponent(values.name)}`, { start_node: null, ...what, schedule: said }, {}, createIf(!schedule))
    frame.say(inText`Saved ${values.name}`)
    return address(['schedules', values.name])
  }
  const saved = saving(frame, key, { does: 'Save', send: setUp, back: address(schedule ? ['schedules', schedule.name] : 'schedules') })

  const field = (id, label, control, hint) => h('div', { class: 'field', key: id }, h('label', { for: id }, label), control, hint && h('p', { class: 'hint' }, hint))
  const text = (id, name, props) => h('input', { id, type: 'text', autocomplete: 'off', value: values[name], on: { input: ({ target }) => set(name, target.value) }, ...props })
  const choose = (id, name, options) => h('select', { id, value: values[name], on: { change: ({ target }) => set(name, target.value) } },
    options.map(([value, word]) => h('option', { value }, word)))

  const what = () => values.text === null
    ? field('schedule-action', 'Action', h('select', { id: 'schedule-action', required: true, value: values.action, on: { change: ({ target }) => set('action', target.value) } },
      h('option', { value: '' }, 'Select …'), [...new Set([...actions.map(({ name }) => name), values.action].filter(Boolean))].map((name) => h('option', { value: name }, name))),
    ['A pipeline can also define its own schedule: ', link(address('start', { new: 1 }), 'write a pipeline')])
    : [editor({ id: 'schedule-text', label: 'Pipeline file', text: values.text, findings: checked.found?.findings, change: (to) => set('text', to) }),
      editorHint('schedule-text'), findingList(checked.found?.findings ?? [], 'schedule-text')]

  return {
    close() {
      clearTimeout(timer)
      request.abort()
      checked.close()
    },
    view: () => h('form', { class: 'columns', on: { submit: saved.submit } },
      h('div', {},
        !schedule && field('schedule-name', 'Name', text('schedule-name', 'name', { required: true })),
        what(),
        fields().length > 0 && h('fieldset', {}, h('legend', {}, 'Parameters'), inputForm({ fields: fields(), values: given, findings: checked.faults.filter(({ code }) => code !== 'missing-input'), change: give })),
        field('cron', 'Cron expression', text('cron', 'cron', { required: true, list: 'often', 'aria-invalid': wrong !== null, 'aria-describedby': 'cron-about' }), 'minute, hour, day of month, month, day of week'),
        h('datalist', { id: 'often' }, OFTEN.map(([cron, does]) => h('option', { value: cron }, does))),
        h('p', { id: 'cron-about', class: 'is-failed', role: 'status' }, wrong && `✗ ${plain(wrong.message)}`),
        field('timezone', 'Time zone', text('timezone', 'timezone', { required: true, list: 'zones' })),
        h('datalist', { id: 'zones' }, zones().map((value) => h('option', { value }))),
        field('overlap', 'Overlap', choose('overlap', 'overlap', OVERLAPS),
          values.mode === 'all' && values.overlap !== 'queue' && 'This setting drops missed runs. Select “queue” to run all of them.'),
        field('missed', 'Catch-up', choose('missed', 'mode', MISSED)),
        values.mode !== 'none' && [field('limit', 'Catch-up limit', text('limit', 'limit', { inputmode: 'numeric' })), field('window', 'Catch-up window', text('window', 'window'), 'Older missed runs are skipped. Example: 24h')],
        field('jitter', 'Jitter', text('jitter', 'jitter'), 'Maximum start delay, to spread the load. Example: 5m'),
        h('p', {}, h('label', { class: 'check' }, h('input', { type: 'checkbox', checked: values.isOnce, on: { change: ({ target }) => set('isOnce', target.checked) } }), 'Run once, then pause'))),
      h('div', { class: 'beside' }, saved.problem(),
        saved.buttons(),
        h('section', { class: 'sheet', 'aria-label': 'Upcoming runs' }, h('h2', {}, 'Upcoming runs'),
          preview && !wrong ? [preview.warnings.map((one) => h('p', { class: 'is-waiting' }, `! ${plain(one.message)}`)), nextTimes(preview.next, values.timezone)] : h('p', { class: 'quiet' }, 'Enter a valid cron expression and time zone.')))),
  }
}
