// The plan beside a definition: its tasks as a graph, and in their order with their steps.

import { h } from '../dom.js'
import { linksOf } from '../graph/fold.js'
import { layersOf } from '../graph/layers.js'
import { graphView } from '../graph/view.js'
import { apart, inText } from '../marks.js'
import { stepsOf } from '../run/plan.js'

const SHOWN = 200
const OPEN = 12 // up to so many tasks, the list is open without asking
const STEPS = 12

const withoutCalls = (tasks) => tasks.filter(({ call }) => !call)

// Tasks by how many come before them, on the longest way.
function levelsOf(tasks) {
  const { layer } = layersOf(tasks.length, linksOf(tasks))
  return Object.values(Object.groupBy(tasks, (_, at) => layer[at])).map(withoutCalls)
}

// `view(checked, why)` shows the plan that `checking` found. While there is none, the last one stays, and `why` says so.
export function planOf(frame) {
  let chosen = null
  const graph = graphView({ choose: (name) => { chosen = name; frame.draw() } })
  return {
    view({ plan, last }, why) {
      if (last) graph.show(last.tasks.map((task) => ({ ...task, state: task.skip_reason ? 'skipped' : 'pending' })), chosen)
      return h('section', { class: ['sheet', 'plan'], 'aria-label': 'Plan' }, h('h2', {}, 'Plan'), plan ? settingsOf(plan) : why,
        last && h('div', { key: 'last', class: [!plan && 'is-old'] },
          !plan && h('p', { class: 'quiet' }, 'Last valid plan:'),
          last.tasks.length > 1 && h('div', { key: 'graph', class: 'graph', mount: graph.mount }),
          h('details', { key: 'order', open: last.tasks.length <= OPEN }, h('summary', {}, 'Execution order'), order(last, chosen))))
    },
  }
}

function settingsOf(plan) {
  const count = withoutCalls(plan.tasks).length
  const said = [`${count} ${count === 1 ? 'task' : 'tasks'}`, inText`queue ${plan.queue}`]
  if (plan.priority) said.push(`priority ${plan.priority}`)
  if (plan.concurrency) said.push(`concurrency limit ${plan.concurrency.limit}`)
  return h('p', { class: 'quiet' }, said.join(' · '))
}

function order({ tasks }, chosen) {
  const more = withoutCalls(tasks).length - SHOWN
  let room = SHOWN
  const levels = levelsOf(tasks).map((level) => {
    const shown = level.slice(0, Math.max(0, room))
    room -= shown.length
    return shown
  })
  return [
    h('ol', { class: 'order' }, levels.filter((level) => level.length).map((level) => h('li', {},
      level.length > 1 && h('span', { class: 'quiet' }, 'in parallel'),
      h('ul', {}, level.map((task) => taskView(task, task.name === chosen)))))),
    more > 0 && h('p', { class: 'quiet' }, `and ${more} more`),
  ]
}

function taskView(task, isChosen) {
  const steps = stepsOf(task)
  const images = [...new Set(steps.map(({ image }) => image).filter(Boolean))].join(', ')
  const isNamed = steps.length > 1 || steps[0]?.name !== task.name
  return h('li', { class: ['planned', isChosen && 'is-chosen', task.skip_reason && 'is-skipped'] }, h('strong', {}, h('bdi', {}, task.name)),
    images && h('span', { class: 'quiet' }, ` ${images}`), task.skip_reason && h('span', {}, ` skipped: ${task.skip_reason}`),
    isNamed && h('span', { class: 'names' }, steps.slice(0, STEPS).map(({ name }) => apart(name)).join(' → '), steps.length > STEPS && ` → ${steps.length - STEPS} more`))
}
