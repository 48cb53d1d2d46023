// @ts-check
// Replaces a page that the user may not access, and explains why and whom to ask.

import { may, me, needOf, projects } from '../access.js'
import { h, inParts } from '../dom.js'
import { address, here, link, project } from '../router.js'
import { check } from '../session.js'

const LOOK_MS = 5000 // polling interval, in case the user is about to be granted a role
const LOOKS = 120 // each poll extends the session, which must expire if the user is away

export function open() {
  let looks = 0
  const timer = setInterval(() => { if (++looks <= LOOKS) check() }, LOOK_MS)
  return { title: 'No access', close: () => clearInterval(timer), view: () => h('div', { class: 'empty' }, explain()) }
}

function explain() {
  const need = needOf(here())
  const shown = project() ?? 'default'
  if (need === 'operator') return [h('h1', {}, 'This page is for cluster administrators'), h('p', {}, link(address('runs'), 'All runs', { class: 'button' }))]
  if (!projects().length) {
    return [h('h1', {}, 'You are not a member of any project'), h('p', {}, 'Ask a project admin or a cluster administrator to add the user ', h('strong', {}, h('bdi', {}, me()?.owner)), '. This page updates automatically.')]
  }
  if (!may('visitor')) {
    return [h('h1', {}, inParts`Project ${shown} not found`), h('p', {}, 'The project does not exist or you are not a member. Select another project above, or ask a project admin to add you.')]
  }
  return [
    h('h1', {}, `This page requires the ${need} role`),
    h('p', {}, 'Ask ', link(address('members'), inParts`an admin of ${shown}`), ' to give you this role.'),
  ]
}
