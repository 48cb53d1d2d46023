// A run: its tasks as a graph, on a time axis or as a list, and beside them what matters about the chosen one.

import { may } from '../access.js'
import { get } from '../api.js'
import { h } from '../dom.js'
import { graphView } from '../graph/view.js'
import { live } from '../live.js'
import { address, go, goWith, link } from '../router.js'
import { actionBar, actionsOf } from '../run/actions.js'
import { aboutOf } from '../run/about.js'
import { approvalsOfRun } from '../run/approvals.js'
import { chosenOf, failures, inOrder, listedOf, nextOf } from '../run/choice.js'
import { commitOf } from '../run/commit.js'
import { nameOf, textOf } from '../run/name.js'
import { startedBy } from '../run/starter.js'
import { logOf, panel, stepList } from '../run/tasks.js'
import { timeline } from '../run/timeline.js'
import { sentence, stepOfNote } from '../run/words.js'
import { settings } from '../settings.js'
import { isOver, stateMark, wordOf } from '../states.js'
import { showInTab } from '../tab.js'
import { taken, time } from '../time.js'

const VIEWS = { graph: 'Graph', timeline: 'Timeline', steps: 'Steps' }
const READ_MS = 1000 // between two reads of a run that changes
const UNTOLD_MS = 5000 // between reads while no events come, as behind a proxy that holds streams back
const SHARE = 4 // a large run is read less often: its reads take at most a fourth of the time
const MANY = 60 // tasks: a graph that needs the width
const LISTED = 200 // tasks of a list, until more are asked for

export function open(place, frame) {
  const id = place.path[1]
  let query = place.query
  let run = null
  let why = null
  let isGone = false
  let listed = LISTED
  let timer = 0
  let readAt = 0
  let pause = READ_MS
  let isReading = false
  let isDirty = false
  const request = new AbortController()
  const about = aboutOf(frame)
  const approvals = approvalsOfRun(frame, read)
  const choose = (name) => goWith({ task: name })
  const graph = graphView({ choose })
  const chosen = () => chosenOf(run.tasks, query.get('task'))

  const take = (answer) => {
    if (request.signal.aborted) return // the page is closed
    const before = run?.state
    run = { ...answer, tasks: inOrder(answer.tasks) }
    if (before && before !== run.state) frame.say(`${textOf(run)}: ${wordOf(run.state)}`)
    showInTab(run.state)
    about.load(run)
    approvals.load(run)
    explain()
    frame.draw()
  }
  async function read() {
    clearTimeout(timer)
    timer = 0
    isReading = true
    isDirty = false
    readAt = Date.now()
    try {
      take(await get(`/runs/${encodeURIComponent(id)}`, {}, { signal: request.signal }))
    } catch (error) {
      isGone = error.code === 'not_found'
      if (isGone) frame.draw()
      else frame.miss(error)
    }
    pause = Math.max(READ_MS, (Date.now() - readAt) * SHARE)
    isReading = false
    if (isDirty) soon()
  }
  function soon() {
    isDirty = true
    if (!isReading && !timer) timer = setTimeout(read, Math.max(0, readAt + pause - Date.now()))
  }
  async function explain() {
    const task = chosen()
    if (!task || !may('viewer') || (task.state === 'succeeded' && task.attempts.length < 2 && !task.kept_from)) return
    try {
      const { tasks } = await get(`/runs/${run.id}/why`, { task: task.name }, { signal: request.signal })
      why = tasks[0] ?? null
      frame.draw()
    } catch (error) {
      frame.miss(error)
    }
  }

  const actions = actionsOf(frame, take)
  const ends = [
    live.on('run', (changed) => { if (run ? changed.id === run.id : changed.id === id) soon() }),
    live.on('reset', soon),
    live.on('removed', (gone) => { if (run && gone.kind === 'run' && gone.id === run.id) { isGone = true; frame.draw() } }),
  ]
  const clock = setInterval(() => {
    if (isGone || (run && isOver(run.state))) return
    if ((!run || !live.isConnected) && Date.now() > readAt + UNTOLD_MS) soon()
    if (run) frame.draw()
  }, 1000)
  read()

  const view = () => (Object.hasOwn(VIEWS, query.get('view') ?? '') ? query.get('view') : settings.get('view'))
  const show = (name) => { settings.set('view', name); goWith({ view: name }) }
  // Then the chosen task stands below, and a large graph has all the width. Unless somebody says how they want it, a
  // failure stands beside, where it is seen at once.
  const isWide = () => (settings.get('wide') ?? (run.tasks.length > MANY && !failures(run.tasks).length ? 'yes' : 'no')) === 'yes'
  const widen = () => { if (run) settings.set('wide', isWide() ? 'no' : 'yes') }
  const step = (list, by) => () => {
    const next = run && nextOf(list(run.tasks), chosen()?.name, by)
    if (next) choose(next)
    else frame.say('No task has failed')
  }
  const toLog = () => {
    const note = run && stepOfNote(chosen())
    if (note) go(logOf(run, chosen(), note.step, note.attempt))
  }

  return {
    get title() { return run ? `${textOf(run)} ${wordOf(run.state)}` : 'Run' },
    keys: {
      f: { does: 'next task that failed', run: step(failures, 1) },
      j: { does: 'next task', run: step((tasks) => tasks, 1) },
      k: { does: 'task before', run: step((tasks) => tasks, -1) },
      l: { does: 'log of the chosen task', run: toLog },
      r: { does: 'retry', need: 'runner', run: () => { if (run && isOver(run.state)) actions.askRetry(run, chosen()) } },
      c: { does: 'cancel the run', need: 'runner', run: () => { if (run && !isOver(run.state)) actions.cancel(run) } },
      1: { does: 'graph', run: () => show('graph') },
      2: { does: 'timeline', run: () => show('timeline') },
      3: { does: 'steps', run: () => show('steps') },
      w: { does: 'all the width for the tasks, or the chosen one beside them', run: widen },
    },
    move(to) {
      if (to.path[1] !== id) return false
      const before = query.get('task')
      query = to.query
      if (run && before !== query.get('task')) explain()
      return true
    },
    close() {
      request.abort()
      clearInterval(clock)
      clearTimeout(timer)
      for (const end of ends) end()
      showInTab(null)
    },
    view() {
      if (!run) return h('p', { class: 'quiet' }, isGone ? ['There is no such run. ', link(address('runs'), 'All runs')] : 'One moment …')
      const task = chosen()
      const parts = { run, tasks: listedOf(run.tasks, task, listed), chosen: task, choose }
      const current = view()
      if (current === 'graph') graph.show(run.tasks, task?.name, query.get('task') === task?.name)
      return [
        head(run, isGone, actions),
        approvals.view(),
        h('div', { class: ['run', isWide() && 'is-wide'] },
          h('div', { class: 'tasks' },
            h('div', { role: 'group', 'aria-label': 'View' }, Object.entries(VIEWS).map(([name, word]) =>
              h('button', { key: name, 'aria-pressed': name === current, on: { click: () => show(name) } }, word))),
            h('button', { key: 'wide', class: 'widen', 'aria-pressed': isWide(), title: 'All the width for the tasks; the chosen one stands below', on: { click: widen } }, 'Wide'),
            current === 'graph' && h('div', { key: 'graph', class: 'graph', mount: graph.mount }),
            current === 'timeline' && timeline(parts),
            current === 'steps' && stepList(parts),
            current !== 'graph' && run.tasks.length > parts.tasks.length && h('p', {}, `${parts.tasks.length} of ${run.tasks.length} tasks. `,
              h('button', { on: { click: () => { listed += 5 * LISTED; frame.draw() } } }, 'Show more'))),
          task && panel({
            run, task, why: why?.name === task.name && why.state === task.state ? why : null, frame, actions, choose,
          }),
          about.view(run)),
      ]
    },
  }
}

function head(run, isGone, actions) {
  return h('header', { class: 'run-head' },
    h('div', { class: 'title' },
      h('h1', {}, nameOf(run), ' ', stateMark(run.state, run.is_cancelling ? 'being cancelled' : undefined)), actionBar(run, actions)),
    isGone && h('p', { class: 'reason' }, 'This run has been removed.'),
    run.git && commitOf(run.git),
    h('p', { class: 'quiet' }, 'Started by ', run.retry_of ? link(address(['runs', run.retry_of]), h('bdi', {}, startedBy(run))) : h('bdi', {}, startedBy(run)),
      ' at ', time(run.created_at), run.started_at ? `, ${isOver(run.state) ? 'took' : 'running for'} ${taken(run.started_at, run.finished_at)}` : '',
      run.queue !== 'default' && [', in the queue ', h('bdi', {}, run.queue)]),
    run.reason && h('p', {}, h('bdi', {}, sentence(run.reason))))
}
