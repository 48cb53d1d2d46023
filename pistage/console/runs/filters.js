// Which runs the list shows: by state, name, queue, who started them, time and commit. Each is part of the address.

import { h, inParts } from '../dom.js'
import { goWith } from '../router.js'

const STATES = ['running', 'queued', 'failed', 'succeeded', 'cancelled']
const STARTERS = { api: 'a user', schedule: 'a schedule', webhook: 'a webhook', repository: 'a repository', run: 'another run', retry: 'a retry' }
const SPANS = { '1h': ['last hour', 3600], '1d': ['last 24 hours', 86_400], '7d': ['last 7 days', 604_800], '30d': ['last 30 days', 2_592_000] }
const FACTS = { repository: 'Repository', branch: 'Branch', tag: 'Tag', commit: 'Commit', pull_request: 'Pull request' }
const EVENTS = { push: 'a push', tag: 'a tag', pull_request: 'a pull request', pull_request_closed: 'a closed pull request', schedule: 'a schedule', manual: 'a manual start' }
const FORMS = { commit: /^[0-9a-f]{4,64}$/i, pull_request: /^\d{1,15}$/ } // what is still being typed is no filter

const factsOf = (filters) => [...Object.keys(FACTS), 'event'].map((key) => [key, filters.get(key)]).filter(([key, value]) => value && (FORMS[key]?.test(value) ?? true))
const hasFact = (git, [key, value]) => (key === 'commit' ? git.commit.startsWith(value.toLowerCase()) : key === 'pull_request' ? git[key]?.number === Number(value) : git[key] === value)

// What the API is asked for.
export function queryOf(filters) {
  const span = SPANS[filters.get('span')]
  return {
    state: filters.get('state'), name: filters.get('name'), name_part: filters.get('part'), queue: filters.get('queue'),
    waiting: filters.get('waiting') ? 'true' : null, started_by: filters.get('by'), since: span && Date.now() - span[1] * 1000, ...Object.fromEntries(factsOf(filters)),
  }
}

export const isFiltered = (filters) => Object.values(queryOf(filters)).some(Boolean)

// Whether a run that the cluster tells of belongs into the list.
export function fits(run, filters) {
  const { state, name, name_part: part, queue, started_by: by, since, waiting } = queryOf(filters)
  return (!state || run.state === state) && (!waiting || run.awaits_person) && (!name || run.name === name) && (!queue || run.queue === queue) &&
    (!part || run.name.toLowerCase().includes(part.toLowerCase())) && (!since || Date.parse(run.created_at) >= since) &&
    (!by || by === (run.retry_of ? 'retry' : run.started_by.kind)) && factsOf(filters).every((fact) => run.git && !run.git.remote && hasFact(run.git, fact))
}

export function filterBar(filters, hasCommits) {
  const isByFacts = factsOf(filters).length > 0
  const choice = (key, label, none, options) => h('select', { 'aria-label': label, on: { change: ({ target }) => goWith({ [key]: target.value }) } },
    h('option', { value: '', selected: !filters.get(key) }, none),
    Object.entries(options).map(([value, text]) => h('option', { value, selected: filters.get(key) === value }, text)))
  const search = (key, label) => h('input', {
    type: 'search', placeholder: label, 'aria-label': label, value: filters.get(key) ?? '', class: `by-${key}`,
    on: { input: ({ target }) => goWith({ ...{ branch: { tag: null }, tag: { branch: null } }[key], [key]: target.value }) },
  })
  return h('form', { class: 'filters', role: 'search', on: { submit: (event) => event.preventDefault() } },
    h('div', { role: 'group', 'aria-label': 'State' }, [null, 'waiting', ...STATES].map((state) => h('button', {
      type: 'button', 'aria-pressed': (filters.get('waiting') ? 'waiting' : filters.get('state')) === state,
      on: { click: () => goWith(state === 'waiting' ? { state: null, waiting: 'true' } : { state, waiting: null }) },
    }, state ?? 'all'))),
    search('part', 'Name'), search('queue', 'Queue'),
    choice('by', 'Trigger', 'any trigger', STARTERS),
    choice('span', 'Time range', 'any time', Object.fromEntries(Object.entries(SPANS).map(([key, [text]]) => [key, text]))),
    filters.get('name') && h('button', { type: 'button', class: 'long', on: { click: () => goWith({ name: null }) } }, inParts`only ${filters.get('name')} ×`),
    (hasCommits || isByFacts) && h('details', { update: (element) => { element.open ||= isByFacts } }, h('summary', {}, 'Git filters'),
      h('div', { class: 'filters' }, Object.entries(FACTS).map(([key, label]) => search(key, label)), choice('event', 'Event', 'any event', EVENTS))))
}
