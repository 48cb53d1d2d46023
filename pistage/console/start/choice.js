// What can be started: the project's pipelines; the actions, found by a few letters; the examples; a text that is written, pasted or dropped.

import { may, mayStart } from '../access.js'
import { get, send } from '../api.js'
import { h } from '../dom.js'
import { finder } from '../finder.js'
import { said } from '../said.js'
import { address, go, link } from '../router.js'
import { watched } from '../watched.js'
import { addressOfText } from './draft.js'
import { ownPipelines } from './pipelines.js'

const RECENT = 20 // runs that tell whether somebody has got beyond the examples

export function choice(frame) {
  let busy = ''
  const known = watched(frame, async (signal) => {
    const [actions, examples, runs] = await Promise.all([get('/actions', {}, { signal }), get('/examples', {}, { signal }), get('/runs', { limit: RECENT }, { signal })])
    const shipped = [...examples.items].sort((one, other) => (other.name === 'demo') - (one.name === 'demo'))
    const titles = shipped.map(titleOf)
    return { actions: actions.items.toSorted((one, other) => one.is_predefined - other.is_predefined), examples: shipped, isNew: runs.items.every(({ name }) => titles.includes(name)) }
  }, ['action'])
  const pipelines = ownPipelines(frame)
  const find = finder('Find an action', () => {
    const [first] = find.among(known.value.actions.filter(mayStart))
    if (first) go(address('start', { action: first.name }))
  })

  const begin = async (example) => {
    if (busy) return
    busy = example.name
    frame.draw()
    try {
      const run = await send('POST', '/runs', { definition: example.text }, { now: 1 })
      go(address(['runs', run.id]))
    } catch (error) {
      frame.fail(error)
    }
    busy = ''
    frame.draw()
  }

  const exampleList = ({ examples, isNew }) => may('editor') && h('section', { key: 'examples', 'aria-label': 'Examples' },
    h('h2', {}, isNew ? 'Try an example' : 'Examples'),
    h('ul', { class: 'examples' }, examples.map((one) => h('li', { class: 'sheet', key: one.name },
      h('h3', {}, titleOf(one)), h('p', {}, said(one.about)),
      h('p', { class: 'actions' },
        h('button', { class: [isNew && one.name === 'demo' && 'main'], disabled: busy !== '', 'aria-label': `Start ${titleOf(one)}`, on: { click: () => begin(one) } }, busy === one.name ? 'Starting …' : 'Start'),
        link(address('start', { example: one.name }), 'View and edit', { class: 'button', 'aria-label': `View and edit ${titleOf(one)}` }))))))

  const actionList = ({ actions: all }) => {
    const actions = all.filter(mayStart)
    if (!actions.length) return h('p', { key: 'actions' }, 'This project has no actions yet. Ask a project editor to register an action.')
    const found = find.among(actions)
    return h('section', { key: 'actions', 'aria-label': 'Actions' }, h('h2', {}, 'Actions'),
      find.view(), h('p', { role: 'status', class: 'quiet' }, found.length < actions.length && `${found.length} of ${actions.length}`),
      h('ul', { class: 'choices' }, found.map((one) => h('li', { key: one.name },
        link(address('start', { action: one.name }), [h('strong', {}, h('bdi', {}, one.name)), h('span', { class: 'quiet cut' }, said(one.about))])))))
  }

  const openFile = async ({ target }) => { if (target.files[0]) go(addressOfText(await target.files[0].text())) }

  return {
    close() {
      known.close()
      pipelines.close()
    },
    view: () => [
      h('div', { class: 'title' }, h('h1', {}, 'Start a run')),
      known.isKnown && pipelines.view([...known.value.actions.map(({ name }) => name), ...known.value.examples.map(titleOf)]),
      may('editor') && h('section', { key: 'own', class: 'sheet own', 'aria-label': 'Your own pipeline' },
        h('p', {}, link(address('start', { new: 1 }), 'Write a pipeline', { class: 'button' }), ' ',
          h('label', { class: 'button file' }, 'Open a file', h('input', { type: 'file', accept: '.yaml,.yml,.json,text/*', on: { change: openFile } }))),
        h('p', { class: 'hint' }, 'or paste or drop a pipeline file anywhere on this page')),
      !known.isKnown ? h('p', { class: 'quiet' }, 'Loading …')
        : known.value.isNew ? [exampleList(known.value), actionList(known.value)] : [actionList(known.value), exampleList(known.value)],
    ],
  }
}

const titleOf = ({ name, text }) => text.match(/^name: *(.+?) *$/m)?.[1] ?? text.match(/"name": *"([^"]+)"/)?.[1] ?? name
