// @ts-check
// What the page of a repository shows until it has a run: how to add the first pipeline.

import { h } from '../dom.js'

const EXAMPLE = `on: {push: BRANCH, pull_request: true}
image: alpine
run: echo "Hello from Pistage"
`

/** @param {{default_branch: string, has_pipelines?: boolean}} repository */
export const firstPipeline = (repository) => h('section', { key: 'first', class: 'heads sheet', 'aria-label': 'No runs yet' },
  h('h2', {}, 'No runs yet'),
  repository.has_pipelines ? h('p', {}, 'The next push runs the pipeline files in ', h('code', {}, '.pistage/'), '.') : howToAdd(repository.default_branch || 'main'))

/** @param {string} branch */
function howToAdd(branch) {
  const quoted = /^[a-z][\w/-]*$/i.test(branch) ? branch : JSON.stringify(branch)
  return [
    h('p', {}, 'To add the first pipeline, commit this as ', h('code', {}, '.pistage/ci.yaml'), ', and push:'),
    h('pre', { class: 'once', tabindex: 0 }, EXAMPLE.replace('BRANCH', () => quoted)),
    h('p', { class: 'hint' }, 'In a clone, ', h('code', {}, 'pistage init'), ' writes a pipeline for the project’s language, and ',
      h('code', {}, 'pistage import'), ' converts the files of another CI system.'),
  ]
}
