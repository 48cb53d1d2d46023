// Schedules: what runs by itself and when, what became of it, and a hand on it.

import { may } from '../access.js'
import { get } from '../api.js'
import { confirm } from '../dialog.js'
import { h } from '../dom.js'
import { upTo } from '../listed.js'
import { live } from '../live.js'
import { inText } from '../marks.js'
import { empty, line } from '../pieces.js'
import { address, go, link } from '../router.js'
import { nameOf } from '../run/name.js'
import { personOf } from '../run/starter.js'
import { stopped } from '../stops.js'
import { plain } from '../said.js'
import { openBackfill } from '../schedules/backfill.js'
import { dayGrid } from '../schedules/days.js'
import { scheduleForm } from '../schedules/form.js'
import { runNow } from '../schedules/run.js'
import { taskGrid } from '../schedules/tasks.js'
import { nextTimes } from '../schedules/times.js'
import { stateMark } from '../states.js'
import { facts, table } from '../table.js'
import { duration, since, timeIn } from '../time.js'
import { watched } from '../watched.js'

const PAGE = 100
const CLOCK_MS = 5000 // it says in how long the next time is

export function open(place, frame) {
  const name = place.path[1]
  if (name !== undefined) return one(name, place.query, frame)
  return place.query.has('new') ? fresh(place.query, frame) : list(frame)
}

function fresh(query, frame) {
  const form = scheduleForm(frame, { action: query.get('action') })
  return { title: 'New schedule', close: form.close, view: () => [h('div', { class: 'title' }, h('h1', {}, 'Schedule an action')), form.view()] }
}

function list(frame) {
  let count = PAGE
  const known = watched(frame, (signal) => upTo(count, '/schedules', signal), ['schedule'])
  return {
    title: 'Schedules',
    close: known.close,
    view() {
      const { items = [], next = null } = known.value ?? {}
      return [
        h('div', { class: 'title' }, h('h1', {}, 'Schedules'), link(address('schedules', { new: 1 }), 'Schedule an action', { class: 'button main' })),
        known.isKnown && !items.length && empty('No schedules',
          h('p', {}, may('editor') ? ['Schedule an action here, or start a pipeline that has a ', h('code', {}, 'schedule'), '.'] : 'A project editor can schedule an action.')),
        items.length > 0 && table(['Schedule', 'Cron', 'Next run', 'Last run', 'Owner'],
          items.map((schedule) => h('tr', { key: schedule.id },
            h('td', { class: 'name' }, link(address(['schedules', schedule.name]), h('bdi', {}, schedule.name)), h('span', { class: 'reason cut' }, whatRuns(schedule))),
            h('td', {}, h('code', {}, schedule.cron), h('span', { class: 'reason' }, schedule.timezone)),
            h('td', { 'data-name': 'next run' }, !schedule.stopped && (schedule.is_enabled ? nextOf(schedule) : pausedMark()), stopped(schedule)),
            h('td', { 'data-name': schedule.last && 'last run' }, schedule.last && [outcome(schedule.last), h('span', { class: 'reason' }, since(schedule.last.nominal))]),
            h('td', { 'data-name': 'owner' }, personOf(schedule.owner))))),
        next && h('p', {}, h('button', { on: { click: () => { count += PAGE; known.refresh() } } }, 'Show more')),
      ]
    },
  }
}

// In the zone of the schedule, so that it is the time that stands in the crontab.
const nextOf = ({ next: [at], timezone }) => at && [timeIn(at, timezone), h('span', { class: 'reason' }, since(at))]
const pausedMark = () => stateMark('cancelled', 'paused')
const whatRuns = ({ action, definition, repository, file }) => (file ? inText`runs ${file} in ${repository}` : action ? inText`runs ${action}` : definition ? inText`defined in pipeline ${definition}` : 'runs an inline pipeline')

function one(name, query, frame) {
  const path = `/schedules/${encodeURIComponent(name)}`
  let count = PAGE
  let form = null
  const known = watched(frame, async (signal) => {
    const [schedule, source, history] = await Promise.all([get(path, {}, { signal }), get(`${path}/source`, { inputs: 1 }, { signal }), upTo(count, `${path}/fires`, signal)])
    return { schedule, source, history }
  }, ['schedule'])
  const stop = live.on('run', ({ id, state }) => {
    const fire = known.value?.history.items.find(({ run }) => run?.id === id)
    if (!fire || fire.run.state === state) return
    fire.run.state = state
    frame.draw()
  })
  const days = dayGrid(frame, path)
  const tasks = taskGrid(frame, path)
  const clock = setInterval(frame.draw, CLOCK_MS)
  const change = async (does, said) => {
    await frame.act(said, 'POST', `${path}/${does}`)
    known.refresh()
  }
  const remove = () => confirm(inText`Delete ${name}`, 'The schedule and its history are deleted. Its runs are kept.', 'Delete schedule', async () => {
    if (await frame.act(inText`Deleted ${name}`, 'DELETE', path)) go(address('schedules'))
  })
  return {
    title: name,
    move(to) {
      if (to.path[1] !== name) return false
      query = to.query
      if (!query.has('edit')) { form?.close(); form = null }
      known.refresh()
      return true
    },
    close() {
      stop()
      clearInterval(clock)
      known.close()
      days.close()
      tasks.close()
      form?.close()
    },
    view() {
      if (known.isGone) return [h('h1', {}, name), h('p', {}, 'Schedule not found. ', link(address('schedules'), 'All schedules'))]
      if (!known.isKnown) return [h('h1', {}, name), h('p', { class: 'quiet' }, 'Loading …')]
      const { schedule, source, history } = known.value
      if (query.has('edit')) {
        form ??= scheduleForm(frame, { schedule, source })
        return [h('div', { class: 'title' }, h('h1', {}, 'Edit ', h('bdi', {}, name))), form.view()]
      }
      // A schedule that stands in a definition is changed there: the next time that is set up, it would be as before.
      const edit = schedule.definition ? address('start', { schedule: name }) : address(['schedules', name], { edit: 1 })
      return [
        h('div', { class: 'title' }, h('h1', {}, h('bdi', {}, name)), h('div', { class: 'actions' },
          may('runner') && h('button', { on: { click: () => runNow(frame, path, source, Boolean(schedule.file)) } }, 'Run now'),
          may('runner') && h('button', { on: { click: () => openBackfill(frame, path, schedule.timezone) } }, 'Backfill'),
          may('editor') && [
            schedule.is_enabled ? h('button', { on: { click: () => change('pause', inText`Paused ${name}`) } }, 'Pause')
              : h('button', { class: 'main', on: { click: () => change('resume', inText`Resumed ${name}`) } }, 'Resume'),
            !schedule.file && [link(edit, 'Edit', { class: 'button' }), h('button', { on: { click: remove } }, 'Delete')]])),
        days.view(schedule),
        tasks.view(schedule),
        h('div', { class: 'columns' },
          h('div', {},
            h('section', { class: 'sheet', 'aria-label': 'Schedule' }, aboutIt(schedule, source)),
            h('section', { 'aria-label': 'History' }, h('h2', {}, 'History'), historyView(history, schedule.timezone),
              history.next && h('button', { on: { click: () => { count += PAGE; known.refresh() } } }, 'Show more'))),
          h('section', { class: 'sheet', 'aria-label': 'Upcoming runs' }, h('h2', {}, 'Upcoming runs'),
            schedule.next.length ? nextTimes(schedule.next, schedule.timezone) : h('p', { class: 'quiet' }, schedule.is_enabled ? 'No upcoming runs.' : 'The schedule is paused.'))),
      ]
    },
  }
}

function aboutIt(schedule, source) {
  const { catch_up: caught } = schedule
  return facts([
    ['State', schedule.is_enabled ? stateMark('queued', 'active') : [pausedMark(), schedule.paused_reason && inText` ${plain(schedule.paused_reason)}`]],
    ['Pipeline', schedule.file ? inText`${schedule.file} in ${schedule.repository}` : schedule.action ? link(address(['actions', schedule.action]), schedule.action) : schedule.definition ?? 'inline pipeline'],
    ['Cron', [h('code', {}, schedule.cron), ` ${schedule.timezone}`, schedule.is_once && ', once']],
    ['Parameters', Object.keys(source.with).length > 0 && Object.entries(source.with).map(([key, value]) => h('span', { class: 'label' }, inText`${key} = ${typeof value === 'string' ? value : JSON.stringify(value)}`))],
    ['Overlap', schedule.overlap],
    ['Catch-up', caught.mode === 'none' ? 'none' : `${caught.mode}, limit ${caught.limit}, window ${duration(caught.window_s * 1000)}`],
    ['Jitter', schedule.jitter_s > 0 && `up to ${duration(schedule.jitter_s * 1000)}`],
    ['Owner', [personOf(schedule.owner), stopped(schedule)]],
  ])
}

function historyView({ items }, zone) {
  if (!items.length) return empty(null, h('p', {}, 'No scheduled runs yet.'))
  return table(['Scheduled for', 'Outcome', 'Run'],
    items.map((fire) => h('tr', { key: fire.nominal },
      h('td', {}, timeIn(fire.nominal, zone), fire.count !== 1 && [' to ', timeIn(fire.until, zone), h('span', { class: 'reason' }, `${fire.count ?? 'more than 100'} times`)]),
      h('td', { class: 'name' }, outcome(fire), fire.reason && line(fire.reason)),
      h('td', {}, fire.run?.name && link(address(['runs', fire.run.id]), nameOf(fire.run))))))
}

const MARKS = { skipped: 'skipped', missed: 'lost', failed: 'failed' }
const outcome = ({ outcome: word, run }) => (word === 'ran' && run?.state ? stateMark(run.state) : stateMark(MARKS[word] ?? 'succeeded', word))
