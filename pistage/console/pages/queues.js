// Queues, and how long output and runs are kept.

import { isOperator, may } from '../access.js'
import { get } from '../api.js'
import { dialog } from '../dialog.js'
import { h } from '../dom.js'
import { inText } from '../marks.js'
import { empty } from '../pieces.js'
import { address, link } from '../router.js'
import { table } from '../table.js'
import { duration } from '../time.js'
import { bytes } from '../units.js'
import { watched } from '../watched.js'

const DAY_S = 86_400

export function open(place, frame) {
  const queues = watched(frame, (signal) => get('/queues', {}, { signal }), ['queue', 'run'])
  const kept = watched(frame, (signal) => get('/retention', {}, { signal }), ['retention'])
  const save = async (method, path, body, said) => {
    if (!await frame.act(said, method, path, body)) return
    dialog.close()
    queues.refresh()
    kept.refresh()
  }
  return {
    title: 'Queues',
    close() {
      queues.close()
      kept.close()
    },
    view: () => [
      h('div', { class: 'title' }, h('h1', {}, 'Queues'),
        isOperator() && h('button', { on: { click: () => editQueue({ name: '', priority: 0, limit: null, placing: 'spread' }, save) } }, 'Set up a queue')),
      queues.value && !queues.value.items.length && empty(null, h('p', {}, 'No run waits or runs, and no queue has limits or a priority of its own.'),
        h('p', {}, 'A definition chooses its queue with the key ', h('code', {}, 'queue'), '.')),
      queues.value?.items.length > 0 && table(['Queue', 'Running', 'Waiting', 'At most', 'Priority', 'Placing', ''],
        queues.value.items.map((queue) => queueRow(queue, save))),
      h('div', { class: 'title' }, h('h2', {}, 'How long things are kept'),
        may('admin') && h('button', { on: { click: () => editRetention({ name: '', age_s: 90 * DAY_S }, save) } }, 'Set it for a pipeline')),
      kept.value && table(['Pipeline', 'Output', 'Runs', 'There is now', ''],
        kept.value.items.map((one, _, { length }) => retentionRow(one, length === 1, save))),
    ],
  }
}

const cell = (name, ...content) => h('td', { 'data-name': name }, ...content)

function queueRow(queue, save) {
  const path = `/queues/${encodeURIComponent(queue.name)}`
  const count = (state, number) => (number ? link(address('runs', { queue: queue.name, state }), number) : '0')
  return h('tr', { key: queue.name }, h('td', { class: 'name' }, h('bdi', {}, queue.name)),
    cell('running', count('running', queue.running)), cell('waiting', count('queued', queue.waiting)),
    cell('at most', queue.limit ?? 'any number'), cell('priority', queue.priority), cell('placing', queue.placing),
    h('td', {}, isOperator() && h('div', { class: 'actions' }, h('button', { on: { click: () => editQueue(queue, save) } }, 'Change'),
      queue.is_set && h('button', { on: { click: () => save('DELETE', path, undefined, inText`${queue.name} is as by default`) } }, 'Reset'))))
}

function editQueue(queue, save) {
  const submit = (event) => {
    event.preventDefault()
    const form = new FormData(event.target)
    const body = { priority: Number(form.get('priority')), limit: form.get('limit') ? Number(form.get('limit')) : null, placing: form.get('placing') }
    save('PUT', `/queues/${encodeURIComponent(form.get('name').trim())}`, body, inText`${form.get('name')} is set`)
  }
  dialog.open(queue.name ? `Queue ${queue.name}` : 'Set up a queue', () => h('form', { class: 'fields', on: { submit } },
    h('label', {}, 'Name', h('input', { name: 'name', required: true, value: queue.name, readonly: Boolean(queue.name) })),
    h('label', {}, 'Runs at one time, at most', h('input', { name: 'limit', type: 'number', min: 1, value: queue.limit ?? '', placeholder: 'any number' })),
    h('label', {}, 'Priority: higher ones go first', h('input', { name: 'priority', type: 'number', min: 0, required: true, value: queue.priority })),
    h('label', {}, 'Placing', h('select', { name: 'placing' }, ['spread', 'pack'].map((one) =>
      h('option', { value: one, selected: one === queue.placing }, one === 'pack' ? 'pack: fill one agent after another' : 'spread over all agents')))),
    h('button', { class: 'main' }, 'Save')))
}

const days = (seconds) => (seconds === null || seconds === undefined ? null : Math.round((seconds / DAY_S) * 100) / 100)
const bounds = (age, count, size) => [duration(age && age * 1000), count && `the last ${count}`, size && bytes(size)].filter(Boolean).join(', ') || 'for ever'

function retentionRow(one, isAlone, save) {
  const name = one.name === '*' ? (isAlone ? 'all' : 'all others') : one.name
  return h('tr', { key: one.name }, h('td', { class: 'name' }, h('bdi', {}, name)),
    cell('output', bounds(one.age_s, one.runs_max, one.bytes_max)),
    cell('runs', bounds(one.history_age_s, one.history_runs_max)),
    cell('now', `${one.runs} runs, ${bytes(one.output_bytes)}`),
    h('td', {}, may('admin') && h('div', { class: 'actions' }, h('button', { on: { click: () => editRetention(one, save) } }, 'Change'),
      one.is_set && h('button', { on: { click: () => save('DELETE', `/retention/${encodeURIComponent(one.name)}`, undefined, 'as by default') } }, 'Reset'))))
}

function editRetention(one, save) {
  const number = (form, name, factor = 1) => (form.get(name) ? Number(form.get(name)) * factor : null)
  const submit = (event) => {
    event.preventDefault()
    const form = new FormData(event.target)
    const body = {
      age_s: number(form, 'age', DAY_S), runs_max: number(form, 'runs'), bytes_max: number(form, 'size', 2 ** 20),
      history_age_s: number(form, 'history', DAY_S), history_runs_max: number(form, 'historyRuns'),
    }
    save('PUT', `/retention/${encodeURIComponent(form.get('name').trim())}`, body, 'saved')
  }
  const field = (name, text, value) => h('label', {}, text, h('input', { name, type: 'number', min: 0, step: 'any', value: value ?? '', placeholder: 'no limit' }))
  dialog.open(one.name === '*' ? 'Kept of all others' : `Kept of ${one.name || 'a pipeline'}`, () => h('form', { class: 'fields', on: { submit } },
    h('label', {}, 'Pipeline', h('input', { name: 'name', required: true, value: one.name, readonly: Boolean(one.name) })),
    field('age', 'Output: days', days(one.age_s)), field('runs', 'Output: of the last … runs', one.runs_max),
    field('size', 'Output: MiB', one.bytes_max ? one.bytes_max / 2 ** 20 : null),
    field('history', 'Runs: days', days(one.history_age_s)), field('historyRuns', 'Runs: the last …', one.history_runs_max),
    h('button', { class: 'main' }, 'Save')))
}
