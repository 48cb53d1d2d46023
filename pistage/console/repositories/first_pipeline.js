// @ts-check
// What the page of a repository shows until it has a run: how to add the first pipeline.

import { h } from '../dom.js'

const EXAMPLE = `on: {push: BRANCH, pull_request: true}
image: alpine
run: echo "Hello from Pistage"
`

/** @param {{default_branch: string}} repository */
export function firstPipeline({ default_branch: branch }) {
  const name = branch || 'main'
  const quoted = /^[a-z][\w/-]*$/i.test(name) ? name : JSON.stringify(name)
  return h('section', { key: 'first', class: 'heads sheet', 'aria-label': 'First pipeline' }, h('h2', {}, 'No runs yet'),
    h('p', {}, 'Each push runs the pipeline files in ', h('code', {}, '.pistage/'), '. To add the first pipeline, commit this as ',
      h('code', {}, '.pistage/ci.yaml'), ', and push:'),
    h('pre', { class: 'once', tabindex: 0 }, EXAMPLE.replace('BRANCH', () => quoted)),
    h('p', { class: 'hint' }, 'In a clone, ', h('code', {}, 'pistage init'), ' writes a pipeline for the project’s language, and ',
      h('code', {}, 'pistage import'), ' converts the files of another CI system. A file that exists already runs with the next push.'))
}
