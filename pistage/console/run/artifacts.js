// The files that tasks of a run have left: download them, open a report, remove them.

import { may } from '../access.js'
import { addressOf, fetchFrom, get } from '../api.js'
import { confirm } from '../dialog.js'
import { h } from '../dom.js'
import { inText } from '../marks.js'
import { badge } from '../pieces.js'
import { table } from '../table.js'
import { time } from '../time.js'
import { bytes } from '../units.js'
import { isHit } from './reuse.js'

const LISTED = 1000 // files: of more than these only the usual page is looked for
const LAST_YEAR = '9999' // until then is for ever

export function artifactsOf(frame) {
  let items = []
  let next = null
  let turn = 0
  const reports = new Map() // digest of the files → the page to open, or null

  const pathOf = (run, { task, name }) => `/runs/${run.id}/artifacts/${encodeURIComponent(task)}/${encodeURIComponent(name)}`

  async function load(run, cursor = null) {
    const mine = ++turn
    const answer = await get(`/runs/${run.id}/artifacts`, { cursor })
    if (mine !== turn) return // a newer answer is on its way
    items = cursor === null ? answer.items : [...items, ...answer.items]
    next = answer.next
    frame.draw()
    for (const artifact of answer.items) {
      if (reports.has(artifact.sha256)) continue
      reports.set(artifact.sha256, await reportOf(artifact, pathOf(run, artifact)).catch(() => null)) // none, or removed meanwhile
      frame.draw()
    }
  }
  async function remove(run, artifact) {
    if (await frame.act(inText`Removed ${artifact.name}`, 'DELETE', pathOf(run, artifact))) load(run).catch(frame.fail)
  }
  const askRemove = (run, artifact) => confirm(inText`Remove ${artifact.name} of ${artifact.task}`, 'The files are deleted permanently.', 'Remove artifact', () => remove(run, artifact))

  function row(run, artifact) {
    const { task, name, files, size, sha256, kept_until: end } = artifact
    const path = pathOf(run, artifact)
    const does = (word) => ({ 'aria-label': inText`${word} ${name} of ${task}` })
    const report = reports.get(sha256)
    const isReused = run.tasks.some((one) => one.name === task && isHit(one)) // only the run that made it can remove it
    return h('tr', { key: `${task}/${name}` },
      h('td', { class: 'name' }, h('bdi', {}, name), h('span', { class: 'reason' }, task)),
      h('td', { 'data-name': 'files' }, h('span', { class: 'took' }, files)),
      h('td', { 'data-name': 'size' }, h('span', { class: 'took' }, bytes(size))),
      h('td', { 'data-name': 'expires' }, !end ? 'with the logs' : end.startsWith(LAST_YEAR) ? 'never' : time(end)),
      h('td', {}, h('div', { class: 'actions' },
        report && h('a', { ...does('Open'), class: 'button', target: '_blank', rel: 'noopener', href: addressOf(`${path}/${encodeURIComponent(report)}`, { view: 1 }) }, 'Open'),
        h('a', { ...does('Download'), class: 'button', download: true, href: addressOf(path, { as: 'tar' }) }, 'Download'),
        may('editor') && !isReused && h('button', { ...does('Remove'), on: { click: () => askRemove(run, artifact) } }, 'Remove'))))
  }
  const view = (run) => h('section', { key: 'artifacts', class: 'about', 'aria-label': 'Artifacts' },
    table(['Name', 'Files', 'Size', 'Expires', ''], items.map((artifact) => row(run, artifact))),
    next && h('p', {}, h('button', { on: { click: () => load(run, next).catch(frame.fail) } }, 'Show more')))
  return { load, tab: () => items.length > 0 && { name: 'artifacts', word: 'Artifacts', mark: badge(`${items.length}${next ? '+' : ''}`), view } }
}

// The page with which a report begins: index.html, or the only one beside its other files.
async function reportOf({ files }, path) {
  if (files > LISTED) {
    const answer = await fetchFrom(`${path}/index.html`, {}, { headers: { Range: 'bytes=0-0' } })
    await answer.body.cancel()
    return 'index.html'
  }
  const { items: entries } = await get(path)
  const pages = entries.map(({ path }) => path).filter((path) => /^[^/]+\.html?$/i.test(path) && path.isWellFormed())
  return pages.includes('index.html') ? 'index.html' : pages.length === 1 ? pages[0] : null
}
