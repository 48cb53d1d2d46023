// @ts-check
// The form for starting a repository's pipeline manually, with a choice of ref and inputs.

import { get, Problem, randomKey, send } from '../api.js'
import { h } from '../dom.js'
import { editor } from '../editor.js'
import { fieldsOf, inputForm, valuesToSend } from '../form.js'
import { errorView } from '../notices.js'
import { address, go, link } from '../router.js'
import { commitLink } from '../run/git.js'
import { watched } from '../watched.js'

/**
 * @typedef {import('../run/git.js').Git} Git
 * @typedef {{name: string, file: string, is_manual: boolean, definition: string, schema: any, problem: string}} PipelineFile
 * @typedef {{git: Git, is_untrusted: boolean, items: PipelineFile[]}} Files As in the API.
 */

/** @param {string} repository */
export const pathOfRepository = (repository) => `/repositories/${encodeURIComponent(repository)}`

/**
 * Return the URL of the form, prefilled with a run's commit and inputs.
 * @param {{id: string, git: Git}} run
 */
export const addressAgain = ({ id, git: { repository, file, branch, tag, commit } }) => address('start', { repository, file, branch, tag, commit, inputs: id })

/** @param {URLSearchParams} query @param {import('../listed.js').Frame} frame */
export function manualSheet(query, frame) {
  const [repository, file] = [query.get('repository') ?? '', query.get('file') ?? '']
  const path = pathOfRepository(repository)
  const at = { kind: query.get('tag') ? 'tag' : 'branch', name: query.get('tag') || query.get('branch') || '', commit: query.get('commit') ?? '' }
  /** @type {Map<string, unknown>} */
  const values = new Map()
  /** @type {{files: Files?, problem: any, isBusy: boolean, sent: {text: string, key: string}?, reading: Promise<void>}} */
  const state = { files: null, problem: null, isBusy: false, sent: null, reading: Promise.resolve() }
  let request = new AbortController()
  /** @type {{value: {items: {name: string}[]}?, refresh: () => void, close: () => void}} */
  const heads = watched(frame, (/** @type {AbortSignal} */ signal) => get(`${path}/heads`, { kind: at.kind, limit: 100 }, { signal }), [])

  async function read() {
    request.abort()
    const { signal } = (request = new AbortController())
    state.problem = null
    try {
      if (at.kind === 'tag' && !at.name) throw new Problem({ detail: 'enter the name of a tag' })
      state.files = await get(`${path}/pipelines`, { [at.kind]: at.name, commit: at.commit }, { signal })
    } catch (error) {
      if (signal.aborted) return
      Object.assign(state, { files: null, problem: error })
    }
    frame.draw()
  }
  /** @param {Partial<typeof at>} changes */
  const move = (changes) => {
    Object.assign(at, changes)
    if (changes.kind) heads.refresh()
    state.reading = read()
    frame.draw()
  }
  const begin = async () => {
    const earlier = query.get('inputs')
    const source = earlier && await get(`/runs/${encodeURIComponent(earlier)}/source`).catch((error) => { state.problem = error })
    for (const [name, value] of Object.entries(source?.with ?? {})) values.set(name, value)
    if (state.problem) frame.draw()
    else await read()
  }
  state.reading = begin()

  const chosen = () => state.files?.items.find((one) => one.file === file)
  const fields = () => fieldsOf(chosen()?.schema)
  /**
   * Start a run at the commit that the page shows, even if the ref has moved since.
   * @param {Event} event
   */
  async function start(event) {
    event.preventDefault()
    if (state.isBusy) return
    state.isBusy = true
    await state.reading // Enter in the ref field fires both change and submit
    if (state.files) {
      const { branch, tag, commit } = state.files.git
      const body = { pipeline: file, ...(tag ? { tag } : { branch }), commit, with: valuesToSend(fields(), values) }
      if (state.sent?.text !== JSON.stringify(body)) state.sent = { text: JSON.stringify(body), key: randomKey() }
      frame.draw()
      try {
        go(address(['runs', (await send('POST', `${path}/runs`, body, {}, { key: state.sent.key })).id]))
      } catch (error) {
        state.problem = error
      }
    }
    state.isBusy = false
    frame.draw()
  }
  /** @param {string} name @param {unknown} value */
  const change = (name, value) => {
    if (value === undefined) values.delete(name)
    else values.set(name, value)
    if (state.files) state.problem = null
    frame.draw()
  }

  const refFields = () => h('fieldset', { class: 'ref' }, h('legend', {}, 'Branch or tag'),
    field('ref-kind', 'Type', h('select', { id: 'ref-kind', value: at.kind, on: changed((kind) => move({ kind, name: '', commit: '' })) },
      h('option', { value: 'branch' }, 'Branch'), h('option', { value: 'tag' }, 'Tag'))),
    field('ref-name', 'Name', h('input', {
      id: 'ref-name', type: 'text', list: 'refs', autocomplete: 'off', value: at.name, placeholder: at.kind === 'branch' ? 'the default branch' : null,
      on: changed((name) => move({ name, commit: '' })),
    }), h('datalist', { id: 'refs' }, heads.value?.items.map(({ name }) => h('option', { value: name })))),
    at.kind === 'branch' && field('ref-commit', 'Commit', h('input', {
      id: 'ref-commit', type: 'text', autocomplete: 'off', value: at.commit, placeholder: 'the latest', on: changed((commit) => move({ commit })),
    })))

  function view() {
    const { files, problem, isBusy } = state
    const pipeline = chosen()
    return [
      h('div', { class: 'title' }, h('h1', {}, 'Start ', h('bdi', {}, pipeline?.name ?? repository), query.has('inputs') && ' again'),
        link(address('start'), 'Start something else')),
      h('div', { class: 'columns' },
        h('form', { id: 'start', novalidate: true, on: { submit: start } }, refFields(),
          fields().length > 0 && h('fieldset', { key: 'inputs' }, h('legend', {}, 'Inputs'),
            inputForm({ fields: fields(), values, findings: problem?.findings ?? [], change }))),
        h('div', { class: 'beside' }, problem && errorView(problem),
          h('p', { class: 'actions' }, h('button', { form: 'start', class: 'main', disabled: isBusy || (files !== null && !pipeline?.is_manual) }, isBusy ? 'Starting …' : 'Start')),
          files ? commitView(files, file, pipeline) : !problem && h('p', { class: 'quiet' }, 'Loading …'))),
    ]
  }
  return { view, close: () => { request.abort(); heads.close() } }
}

/** @param {string} id @param {string} label @param {unknown[]} control */
const field = (id, label, ...control) => h('div', { class: 'field', key: id }, h('label', { for: id }, label), control)

/** @param {(value: string) => void} take */
const changed = (take) => ({ change: (/** @type {{target: HTMLInputElement}} */ { target }) => take(target.value.trim()) })

/** @param {Files} files @param {string} file @param {PipelineFile} [pipeline] */
function commitView({ git, is_untrusted: isUntrusted }, file, pipeline) {
  const fault = !pipeline ? [h('code', {}, file), ' does not exist at this commit.']
    : !pipeline.is_manual ? ['To start this pipeline by hand, add ', h('code', {}, 'manual: true'), ' to its ', h('code', {}, 'on'), '.']
      : pipeline.problem && h('bdi', {}, pipeline.problem)
  return h('section', { class: 'sheet', 'aria-label': 'Commit' },
    h('p', {}, h('bdi', { class: 'label' }, git.branch || `tag ${git.tag}`), ' ', commitLink(git), ' ', h('bdi', {}, git.subject)),
    fault && h('p', { class: 'is-failed' }, fault),
    isUntrusted && h('p', { class: 'is-waiting' }, 'This run will be untrusted and get no secrets: the repository lists the branch or its author as untrusted, or this commit was never the branch’s latest commit.'),
    pipeline && editor({ id: 'definition', label: 'Pipeline file', text: pipeline.definition }))
}
