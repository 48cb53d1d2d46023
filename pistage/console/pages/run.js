// A run. It opens on the task that matters most: the tasks at the side, and its log in the rest of the window.
// The graph, tests, artifacts, the timeline and the rest are views of their own.

import { may } from '../access.js'
import { get } from '../api.js'
import { h } from '../dom.js'
import { graphView, hasDependencies } from '../graph/view.js'
import { outputPane } from '../log/pane.js'
import { stepList } from '../log/steps.js'
import { address, go, link } from '../router.js'
import { aboutOf } from '../run/about.js'
import { actionBar, actionsOf } from '../run/actions.js'
import { approvalsOfRun } from '../run/approvals.js'
import { failures, nextOf, selectionOf, shownOf } from '../run/choice.js'
import { headOf, tabsOf } from '../run/head.js'
import { textOf } from '../run/name.js'
import { readingOf } from '../run/reading.js'
import { logOf, panel } from '../run/tasks.js'
import { timelineOf } from '../run/timeline.js'
import { isOver, wordOf } from '../states.js'

export function open(place, frame) {
  const id = place.path[1]
  let here = place
  let why = null
  let sight = null // whether there is a graph, which changes only when a matrix gets its legs
  const reading = readingOf(id, frame, (run) => {
    if (sight?.count !== run.tasks.length) sight = { count: run.tasks.length, hasLines: hasDependencies(run.tasks) }
    about.load(run)
    approvals.load(run)
    pane.log?.redraw()
    explain()
  })
  const shown = () => shownOf(reading.run?.tasks ?? [], here.query)
  const selection = () => ({ ...selectionOf(shown()), ...(here.query.get('stream') && { stream: here.query.get('stream') }) })
  const hrefOf = (query) => address(['runs', id], query)
  const choose = (task, options) => go(hrefOf({ task }), options)
  const show = (view) => hrefOf({ task: here.query.get('task'), view: view === 'output' ? null : view })

  const about = aboutOf(frame, hrefOf)
  const approvals = approvalsOfRun(frame, (task) => { choose(task, { replace: true }); reading.read() }) // the page stays with what was decided
  const actions = actionsOf(frame, reading.take)
  const graph = graphView({ choose })
  const timeline = timelineOf(frame, hrefOf)
  const list = stepList(frame, { hrefOf })
  const isEnd = () => shown().step?.state !== 'succeeded' || !here.query.has('step')
  const pane = outputPane(frame, { id, run: () => reading.run, place: () => here, selection, isEnd, takesFocus: false })

  async function explain() {
    const { task } = shown()
    if (!task || !may('viewer') || (task.state === 'succeeded' && (task.attempts.length < 2 || task.kept_from))) return
    try {
      const { tasks } = await get(`/runs/${reading.run.id}/why`, { task: task.name }, { signal: reading.signal })
      why = tasks[0] ?? null
      frame.draw()
    } catch (error) {
      frame.miss(error)
    }
  }

  function outputView(run) {
    const parts = shown()
    const { task } = parts
    return h('div', { key: 'output', class: 'run' },
      list(run, selection(), { key: 'list', class: 'task-list' }),
      h('div', { key: 'middle', class: 'run-middle' },
        panel({
          run, ...parts, why: why?.name === task.name && why.state === task.state ? why : null,
          frame, actions, hrefOf, approval: approvals.view(task), output: pane.view,
        })))
  }
  function graphTab(run) {
    graph.show(run.tasks, shown().task.name)
    return h('div', { key: 'graph', class: 'graph', mount: graph.mount })
  }
  const viewsOf = (run) => [
    run.tasks.length > 0 && { name: 'output', word: 'Logs', view: outputView },
    sight.hasLines && { name: 'graph', word: 'Graph', view: graphTab },
    run.tasks.length > 0 && { name: 'timeline', word: 'Timeline', view: timeline },
    ...about.views(run),
  ].filter(Boolean)

  const onRun = (does) => () => { if (reading.run) does(reading.run, shown().task) }
  const step = (among, by) => onRun((run, task) => {
    const next = nextOf(among(run.tasks), task?.name, by)
    if (next) choose(next, { replace: true })
    else frame.say('No failed tasks')
  })
  const keys = {
    f: { does: 'next failed task', run: step(failures, 1) },
    j: { does: 'next task', run: step((tasks) => tasks, 1) },
    k: { does: 'previous task', run: step((tasks) => tasks, -1) },
    l: { does: 'open the full log', run: onRun((run) => go(logOf(run, shown()))) },
    r: { does: 'retry', need: 'runner', run: onRun((run, task) => isOver(run.state) && actions.askRetry(run, task)) },
    c: { does: 'cancel the run', need: 'runner', run: onRun((run) => !isOver(run.state) && actions.cancel(run)) },
  }

  return {
    get title() { return reading.run ? `${textOf(reading.run)} ${wordOf(reading.run.state)}` : 'Run' },
    get keys() {
      const views = reading.run ? viewsOf(reading.run) : []
      const numbers = views.map(({ name, word }, at) => [at + 1, { does: word.toLowerCase(), run: () => go(show(name)) }])
      return { ...keys, ...Object.fromEntries(numbers), ...pane.keys() }
    },
    move(to) {
      if (to.path[1] !== id) return false
      const before = shown().task
      here = to
      if (before !== shown().task) explain()
      pane.moved()
      return true
    },
    close() {
      reading.close()
      pane.close()
    },
    view() {
      const { run, isGone } = reading
      if (!run) return h('p', { class: 'quiet' }, isGone ? ['Run not found. ', link(address('runs'), 'All runs')] : 'Loading …')
      const views = viewsOf(run)
      const asked = here.query.get('view') === 'tests' ? 'problems' : here.query.get('view') // `tests` is in released links
      const current = views.find(({ name }) => name === asked) ?? views[0]
      return h('div', { class: ['run-page', current.name === 'output' && 'is-filled'] },
        headOf(run, isGone, actionBar(run, shown().task, actions)), tabsOf(views, current.name, show), current.view(run))
    },
  }
}
