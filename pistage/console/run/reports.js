// What the test reports of a run say: each test that failed once, with the tasks in which it did; counts; what took long.

import { get } from '../api.js'
import { h } from '../dom.js'
import { link } from '../router.js'
import { stateMark } from '../states.js'
import { duration } from '../time.js'
import { sentence } from './words.js'

const SHOWN = 20 // entries of a list, until more are asked for
const NAMED = 8 // tasks beside a test
const SLOWEST = 10

// `hrefOf({task, attempt})` is the address of the output of an attempt. `about(test)` adds to a failed test.
export function reportsOf(frame, hrefOf, about) {
  let items = []
  let known = null // the reports in order, and the `tasks` of the run by which they were sorted
  let turn = 0
  const counts = new Map() // name of a list → how much of it is shown

  async function load(run) {
    const mine = ++turn
    const { items: reports } = await get(`/runs/${run.id}/tests`)
    if (mine !== turn) return // a newer answer is on its way
    items = reports.map(({ task, attempt, summary }) => ({ ...summary, task, attempt }))
    known = null
    frame.draw()
  }
  function sortedFor({ tasks }) {
    if (known?.tasks !== tasks) known = { tasks, ...sorted(items, tasks) }
    return known
  }
  function some(name, list, view) {
    const count = counts.get(name) ?? SHOWN
    const more = () => { counts.set(name, count + 5 * SHOWN); frame.draw() }
    return [list.slice(0, count).map(view),
      list.length > count && h('p', { key: `more ${name}` }, h('button', { on: { click: more } }, `Show more (${list.length} total)`))]
  }
  const where = (isEarlier) => ({ task, attempt }) =>
    link(hrefOf({ task, attempt }), [h('bdi', {}, task), isEarlier && `, attempt ${attempt}`], { key: `${task} ${attempt}` })

  function sections(run, total) {
    const { last, earlier, failed, mended, flaky, slowest } = sortedFor(run)
    const count = Math.max(total, failed.length)
    const unnamed = last.reduce((sum, { tests, failures = [] }) => sum + Math.max(0, (tests?.failed ?? 0) - failures.length), 0)
    const fold = (title, isThere, content) => isThere && h('details', { key: title, class: 'sheet' }, h('summary', {}, title), content)
    return [
      failed.length > 0 && h('section', { key: 'failed', class: 'sheet', 'aria-label': 'Failed tests' },
        h('h2', {}, `${count} ${count === 1 ? 'test' : 'tests'} failed`),
        some('failed', failed, (test, at) => failureView(test, where(false), at === 0, about)),
        unnamed > 0 && h('p', { class: 'quiet' }, `${unnamed} more failed. See the report files for the full list.`)),
      last.length > 0 && h('section', { key: 'counts', class: 'sheet' }, h('h2', {}, 'By task'), some('last', last, (report) => reportView(report, where(false)))),
      fold(`${flaky.length} flaky (failed, then passed on retry)`, flaky.length > 0, some('flaky', flaky, ([name, found]) =>
        h('p', { key: name, class: 'test' }, h('bdi', {}, name), labels(found)))),
      fold('Earlier attempts', earlier.length > 0, [
        some('earlier', earlier, (report) => reportView(report, where(true))),
        mended.length > 0 && h('h3', {}, 'Failed only in an earlier attempt'),
        some('mended', mended, (test) => failureView(test, where(true), false, about)),
      ]),
      fold('Slowest tests', slowest.length > 0, slowest.map(({ name, time_s: seconds, task }) =>
        h('p', { key: name, class: 'test' }, h('span', { class: 'figure quiet' }, duration(seconds * 1000)), h('bdi', {}, name), last.length > 1 && labels([{ task }])))),
    ]
  }
  return { load, sections, exist: () => items.length > 0 }
}

// The reports of last attempts and of earlier ones, and their tests as [name, what each report says of it].
function sorted(reports, tasks) {
  const newest = new Map(tasks.map(({ name, attempts }) => [name, attempts.at(-1)?.number ?? 0]))
  const { last = [], earlier = [] } = Object.groupBy(reports, ({ task, attempt }) => (attempt < newest.get(task) ? 'earlier' : 'last'))
  const byTest = (list, of) => Map.groupBy(list.flatMap((report) => of(report).map((test) => ({ ...test, task: report.task, attempt: report.attempt }))), ({ name, file }) => (file ? `${name}\n${file}` : name))
  const failuresIn = (list) => byTest(list, ({ failures = [] }) => failures)
  const failed = failuresIn(last)
  const longestFirst = (a, b) => b.time_s - a.time_s
  const rank = ({ tests }) => (tests?.failed || tests?.is_incomplete ? 0 : 1)
  return {
    last: withSplitsJoined(last).toSorted((a, b) => rank(a) - rank(b)),
    earlier,
    failed: [...failed],
    mended: [...failuresIn(earlier)].filter(([name]) => !failed.has(name)),
    flaky: [...byTest(last, ({ flaky = [] }) => flaky.map((name) => ({ name })))],
    slowest: Array.from(byTest(last, ({ slowest = [] }) => slowest).values(), (found) => found.sort(longestFirst)[0]).sort(longestFirst).slice(0, SLOWEST),
  }
}

// The jobs of a task with `split` become one report, whose `parts` link to their logs. Coverage cannot be added up.
function withSplitsJoined(reports) {
  const groups = Map.groupBy(reports, (report) => (report.split && report.tests ? report.split.title : report))
  return Array.from(groups, ([title, parts]) => {
    if (title === parts[0]) return title
    const tests = Object.fromEntries(['passed', 'failed', 'skipped', 'time_s'].map((key) => [key, parts.reduce((sum, part) => sum + part.tests[key], 0)]))
    tests.is_incomplete = parts.length < parts[0].split.jobs || parts.some((part) => part.tests.is_incomplete)
    return { task: title, attempt: 0, parts, tests, failures: parts.flatMap((part) => part.failures), notes: parts.flatMap((part) => part.notes ?? []) }
  })
}

function labels(found) {
  const tasks = [...new Set(found.map(({ task }) => task))]
  return h('span', { class: 'legs' }, tasks.slice(0, NAMED).map((task) => h('span', { key: task, class: 'label' }, task)),
    tasks.length > NAMED && `and ${tasks.length - NAMED} more`)
}

// Where tasks say the same of a test, it stands once.
function failureView([key, found], where, isOpen, about) {
  const [{ name }] = found
  const texts = [...Map.groupBy(found, ({ message, text }) => text || message || 'The report has no details.')]
  return h('details', { key: `test ${key}`, class: 'failure', open: isOpen },
    h('summary', {}, h('span', { class: 'test' }, h('bdi', {}, name), labels(found), found[0].message && h('span', { class: 'reason' }, found[0].message))),
    texts.map(([text, alike]) => [
      h('pre', { tabindex: 0 }, h('bdi', {}, text)),
      h('p', { class: 'legs' }, about(alike[0]), h('span', { class: 'quiet' }, 'Logs:'), [...new Map(alike.map((one) => [`${one.task} ${one.attempt}`, one])).values()].map(where)),
    ]))
}

function reportView(report, where) {
  const { task, attempt, tests, coverage, parts, notes = [] } = report
  return h('div', { key: `report ${task} ${attempt}`, class: 'report' },
    parts ? h('p', { class: 'legs' }, h('bdi', {}, task), h('span', { class: 'quiet' }, 'Logs:'), parts.map(where)) : h('p', {}, where(report)),
    h('p', { class: 'counts' },
      tests?.failed > 0 && stateMark('failed', `${tests.failed} failed`),
      tests?.is_incomplete && stateMark('lost', 'incomplete'),
      tests && stateMark(tests.passed && !tests.is_incomplete ? 'succeeded' : 'skipped', `${tests.passed} passed`),
      tests?.skipped > 0 && stateMark('skipped', `${tests.skipped} skipped`),
      tests && h('span', { class: 'quiet' }, `in ${duration(tests.time_s * 1000)}`),
      coverage && h('span', { title: `${coverage.covered} of ${coverage.lines} lines` }, `${coverage.percent}% line coverage${coverage.is_incomplete ? ' (incomplete)' : ''}`)),
    notes.map((note) => h('p', { class: 'reason' }, sentence(note))))
}
