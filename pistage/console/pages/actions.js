// Actions: what can be run by its name, its text in every version, and what uses it.

import { may, mayStart } from '../access.js'
import { get, send } from '../api.js'
import { writing } from '../actions/text.js'
import { confirm } from '../dialog.js'
import { h } from '../dom.js'
import { editor } from '../editor.js'
import { finder } from '../finder.js'
import { fieldsOf } from '../form.js'
import { apart, inText } from '../marks.js'
import { empty } from '../pieces.js'
import { said } from '../said.js'
import { address, go, goWith, link } from '../router.js'
import { personOf } from '../run/starter.js'
import { facts, table } from '../table.js'
import { since } from '../time.js'
import { watched } from '../watched.js'

const FIRST = [
  'name: My action', 'description: Prints a greeting', 'inputs:', '  who: {default: world}', 'image: alpine', 'run: echo hello, {{ .who | q }}', '',
].join('\n')
const PAGES = { action: (name) => ['actions', name], schedule: (name) => ['schedules', name] }

export function open(place, frame) {
  const name = place.path[1]
  if (name !== undefined) return one(name, place.query, frame)
  return place.query.has('new') ? fresh(frame) : list(frame)
}

function fresh(frame) {
  const text = writing(frame, null, FIRST)
  return { title: 'New action', close: text.close, view: () => [h('div', { class: 'title' }, h('h1', {}, 'Register an action')), text.view(0)] }
}

function list(frame) {
  const find = finder('Find an action')
  const known = watched(frame, (signal) => get('/actions', {}, { signal }), ['action'])
  return {
    title: 'Actions',
    move: (to) => to.path[1] === undefined && !to.query.has('new'),
    close: known.close,
    view() {
      const shown = find.among(known.value?.items ?? [])
      return [
        h('div', { class: 'title' }, h('h1', {}, 'Actions'), link(address('actions', { new: 1 }), 'Register an action', { class: 'button main' })),
        h('div', { class: 'filters' }, find.view()),
        known.isKnown && shown.length === 0 && empty('No matching actions'),
        shown.length > 0 && table(['Action', 'Version', 'Updated', ''],
          shown.map((action) => h('tr', { key: action.name },
            h('td', { class: 'name' }, link(address(['actions', action.name]), h('bdi', {}, action.name)), h('span', { class: 'reason cut', title: action.about?.replaceAll('`', '') }, said(action.about ?? ''))),
            h('td', {}, action.is_predefined ? 'built-in' : `version ${action.version}`, action.is_accepted === false && h('span', { class: 'reason' }, 'not accepted')),
            h('td', {}, since(action.updated_at), action.owner && h('span', { class: 'reason' }, inText`by ${personOf(action.owner)}`)),
            h('td', {}, mayStart(action) && h('div', { class: 'actions' },
              link(address('start', { action: action.name }), 'Start', { class: 'button', 'aria-label': inText`Start ${action.name}` }))))), { class: 'wide-names' }),
      ]
    },
  }
}

function one(name, query, frame) {
  const path = `/actions/${encodeURIComponent(name)}`
  let text = null // while somebody writes
  const known = watched(frame, async (signal) => {
    const read = (part, values) => get(path + part, values, { signal })
    // Without a leader there is the schema alone, which says less of actions that declare no inputs.
    const schemaOf = () => send('POST', '/lint', { action: name }, {}, { signal }).then(({ inputs }) => inputs ?? read('/schema'), () => read('/schema'))
    const version = query.get('version')
    const [newest, versions, dependents] = await Promise.all([read(''), read('/versions'), read('/dependents')])
    const shown = version && Number(version) !== newest.version ? await read('', { version }) : newest
    const schema = await schemaOf().catch(() => null)
    return { newest, shown, versions: versions.items, users: dependents.used_by, schema }
  }, ['action', 'schedule', 'webhook', 'after'])

  const remove = async () => {
    const { used_by: users } = await get(`${path}/dependents`)
    const named = users.map((user) => inText`${user.kind} ${user.name}`).join(', ')
    const question = users.length ? `This action is used by ${named}, which will fail without it.` : 'No registered action or trigger uses this action.'
    confirm(inText`Delete ${name}`, `${question} Existing runs are not affected.`, 'Delete action', async () => {
      if (await frame.act(inText`Deleted ${name}`, 'DELETE', path)) go(address('actions'))
    })
  }
  const accept = ({ version, sha256 }) => confirm(inText`Accept ${name}`,
    `Version ${version} will get the secrets bound to this action and the secrets of the repositories that use the action.`, 'Accept version',
    () => frame.act(inText`Accepted ${name}`, 'POST', `${path}/accept`, { sha256 }))
  return {
    title: name,
    move(to) {
      if (to.path[1] !== name) return false
      query = to.query
      if (!query.has('edit')) { text?.close(); text = null }
      known.refresh()
      return true
    },
    close() {
      known.close()
      text?.close()
    },
    view() {
      if (known.isGone) return [h('h1', {}, name), h('p', {}, 'Action not found. ', link(address('actions'), 'All actions'))]
      if (!known.isKnown) return [h('h1', {}, name), h('p', { class: 'quiet' }, 'Loading …')]
      const { newest, shown, versions, users, schema } = known.value
      if (query.has('edit')) {
        text ??= writing(frame, newest, shown.text)
        return [h('div', { class: 'title' }, h('h1', {}, 'Edit ', h('bdi', {}, name))), text.view(newest.version)]
      }
      return [
        h('div', { class: 'title' }, h('h1', {}, h('bdi', {}, name)), h('div', { class: 'actions' },
          mayStart(newest) && link(address('start', { action: name }), 'Start', { class: 'button main' }),
          link(address('schedules', { new: 1, action: name }), 'Schedule', { class: 'button' }),
          link(address(['actions', name], { edit: 1, version: shown === newest ? null : shown.version }), 'Edit', { class: 'button' }),
          may('admin') && shown === newest && newest.is_accepted === false && h('button', { on: { click: () => accept(newest) } }, 'Accept'),
          may('editor') && !newest.is_predefined && h('button', { on: { click: () => remove().catch(frame.fail) } }, 'Delete'))),
        schema?.description && h('p', {}, said(schema.description)),
        h('div', { class: 'columns' },
          editor({ id: 'action-text', label: 'Action source', text: shown.text }),
          h('div', { class: 'beside sheet' }, facts([
            ['Version', newest.is_predefined ? 'built-in' : versionChoice(versions, shown.version)],
            ['Accepted', shown.is_accepted === false ? 'no: gets no bound secrets until an admin accepts this version' : 'yes'],
            ['Runs', link(address('runs', { name }), 'View runs')],
            ['Used by', users.length ? h('ul', { class: 'plain' }, users.map(userView)) : 'no action or trigger'],
          ]), inputTable(schema))),
      ]
    },
  }
}

const versionChoice = (versions, shown) => h('select', {
  'aria-label': 'Version', value: String(shown), on: { change: ({ target }) => goWith({ version: target.value }) },
}, versions.map(({ version, owner }) => h('option', { value: String(version) }, `${version}, by ${personOf(owner)}`)))

const userView = ({ kind, name }) => h('li', {}, `${kind} `, link(address(PAGES[kind]?.(name) ?? 'triggers'), h('bdi', {}, name)))

function inputTable(schema) {
  const fields = fieldsOf(schema)
  if (!fields.length) return null
  return [h('h2', {}, 'Inputs'), h('dl', {}, fields.map((field) => h('div', { key: field.name }, h('dt', {}, h('bdi', {}, field.name)),
    h('dd', {}, [field.enum?.map(apart).join(' | ') ?? (field.type === 'array' ? 'list' : field.type), field.default !== undefined ? inText`default: ${typeof field.default === 'string' ? inText`"${field.default}"` : JSON.stringify(field.default)}` : field.isRequired && 'required', field.description]
      .filter(Boolean).join(' · ')))))]
}
