// Queues, and how long output and runs are kept.

import { isOperator, may } from '../access.js'
import { get } from '../api.js'
import { createIf } from '../create.js'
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
  const save = async (method, path, body, said, options) => {
    if (!await frame.act(said, method, path, body, {}, options)) return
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
        isOperator() && h('button', { on: { click: () => editQueue({ name: '', priority: 0, limit: null, placing: 'spread' }, save) } }, 'Add a queue')),
      queues.value && !queues.value.items.length && empty(null, h('p', {}, 'No runs are queued or running, and no queue is configured.'),
        h('p', {}, 'A pipeline selects its queue with the key ', h('code', {}, 'queue'), '.')),
      queues.value?.items.length > 0 && table(['Queue', 'Running', 'Queued', 'Concurrency limit', 'Priority', 'Placement', ''],
        queues.value.items.map((queue) => queueRow(queue, save))),
      h('div', { class: 'title' }, h('h2', {}, 'Retention'),
        may('admin') && h('button', { on: { click: () => editRetention({ name: '', age_s: 90 * DAY_S }, save) } }, 'Add a retention policy')),
      kept.value && table(['Pipeline', 'Log retention', 'Run retention', 'Current usage', ''],
        kept.value.items.map((one, _, { length }) => retentionRow(one, length === 1, save))),
    ],
  }
}

const cell = (name, ...content) => h('td', { 'data-name': name }, ...content)

function queueRow(queue, save) {
  const path = `/queues/${encodeURIComponent(queue.name)}`
  const count = (state, number) => (number ? link(address('runs', { queue: queue.name, state }), number) : '0')
  return h('tr', { key: queue.name }, h('td', { class: 'name' }, h('bdi', {}, queue.name)),
    cell('running', count('running', queue.running)), cell('queued', count('queued', queue.waiting)),
    cell('concurrency limit', queue.limit ?? 'no limit'), cell('priority', queue.priority), cell('placement', queue.placing),
    h('td', {}, isOperator() && h('div', { class: 'actions' }, h('button', { on: { click: () => editQueue(queue, save) } }, 'Edit'),
      queue.is_set && h('button', { on: { click: () => save('DELETE', path, undefined, inText`Reset ${queue.name} to its defaults`) } }, 'Reset'))))
}

function editQueue(queue, save) {
  const submit = (event) => {
    event.preventDefault()
    const form = new FormData(event.target)
    const body = { priority: Number(form.get('priority')), limit: form.get('limit') ? Number(form.get('limit')) : null, placing: form.get('placing') }
    save('PUT', `/queues/${encodeURIComponent(form.get('name').trim())}`, body, inText`Saved ${form.get('name')}`, createIf(!queue.name))
  }
  dialog.open(queue.name ? `Queue ${queue.name}` : 'Add a queue', () => h('form', { class: 'fields', on: { submit } },
    h('label', {}, 'Name', h('input', { name: 'name', required: true, value: queue.name, readonly: Boolean(queue.name) })),
    h('label', {}, 'Concurrency limit (runs)', h('input', { name: 'limit', type: 'number', min: 1, value: queue.limit ?? '', placeholder: 'no limit' })),
    h('label', {}, 'Priority (higher starts first)', h('input', { name: 'priority', type: 'number', min: 0, required: true, value: queue.priority })),
    h('label', {}, 'Placement strategy', h('select', { name: 'placing' }, ['spread', 'pack'].map((one) =>
      h('option', { value: one, selected: one === queue.placing }, one === 'pack' ? 'pack: fill one agent at a time' : 'spread: distribute across agents')))),
    h('button', { class: 'main' }, 'Save')))
}

const days = (seconds) => (seconds === null || seconds === undefined ? null : Math.round((seconds / DAY_S) * 100) / 100)
const bounds = (age, count, size) => [duration(age && age * 1000), count && `last ${count} runs`, size && bytes(size)].filter(Boolean).join(', ') || 'forever'

function retentionRow(one, isAlone, save) {
  const name = one.name === '*' ? (isAlone ? 'all' : 'all others') : one.name
  return h('tr', { key: one.name }, h('td', { class: 'name' }, h('bdi', {}, name)),
    cell('log retention', bounds(one.age_s, one.runs_max, one.bytes_max)),
    cell('run retention', bounds(one.history_age_s, one.history_runs_max)),
    cell('current usage', `${one.runs} runs, ${bytes(one.output_bytes)}`),
    h('td', {}, may('admin') && h('div', { class: 'actions' }, h('button', { on: { click: () => editRetention(one, save) } }, 'Edit'),
      one.is_set && h('button', { on: { click: () => save('DELETE', `/retention/${encodeURIComponent(one.name)}`, undefined, 'Reset to the default') } }, 'Reset'))))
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
    save('PUT', `/retention/${encodeURIComponent(form.get('name').trim())}`, body, 'Saved', createIf(!one.name))
  }
  const field = (name, text, value) => h('label', {}, text, h('input', { name, type: 'number', min: 0, step: 'any', value: value ?? '', placeholder: 'no limit' }))
  dialog.open(one.name === '*' ? 'Default retention' : `Retention for ${one.name || 'a pipeline'}`, () => h('form', { class: 'fields', on: { submit } },
    h('label', {}, 'Pipeline', h('input', { name: 'name', required: true, value: one.name, readonly: Boolean(one.name) })),
    field('age', 'Keep logs for (days)', days(one.age_s)), field('runs', 'Keep logs of the latest (runs)', one.runs_max),
    field('size', 'Keep logs up to (MiB)', one.bytes_max ? one.bytes_max / 2 ** 20 : null),
    field('history', 'Keep runs for (days)', days(one.history_age_s)), field('historyRuns', 'Keep the latest (runs)', one.history_runs_max),
    h('button', { class: 'main' }, 'Save')))
}
