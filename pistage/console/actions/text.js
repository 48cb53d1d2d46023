// Write or change the text of an action, and register it.

import { send } from '../api.js'
import { createIf } from '../create.js'
import { h, inParts } from '../dom.js'
import { editor, editorHint, findingList } from '../editor.js'
import { kept } from '../kept.js'
import { inText } from '../marks.js'
import { address } from '../router.js'
import { saving } from '../saving.js'
import { checking } from '../start/checking.js'
import { planOf } from '../start/order.js'

// `action` is the newest version when the writing began; null for a new one.
export function writing(frame, action, first) {
  const key = `action ${action?.name ?? ''}`
  const typed = kept.get(key)
  const base = typed?.base ?? action?.version ?? 0
  let text = typed?.text ?? first
  const checked = checking(frame, () => ({ definition: text }))
  const plan = planOf(frame)
  checked.now()

  const change = (to) => {
    text = to
    saved.keep({ text, base })
    checked.soon()
    frame.draw()
  }
  const register = async () => {
    await checked.now() // its name says where it goes
    const { name } = checked.found ?? {}
    const target = name ?? action?.name ?? 'nameless'
    const made = await send('PUT', `/actions/${encodeURIComponent(target)}`, text, {}, createIf(target !== action?.name))
    frame.say(made.is_new ? inText`Registered ${name}, version ${made.version}` : 'No changes')
    return address(['actions', name])
  }
  const saved = saving(frame, key, { does: 'Register', send: register, back: address(action ? ['actions', action.name] : 'actions') })

  return {
    close: checked.close,
    // `newest` is the newest version by now.
    view(newest) {
      const { found } = checked
      const name = found?.name
      return h('div', { class: 'columns' },
        h('form', { id: 'action', on: { submit: saved.submit } }, editor({ id: 'action-text', label: 'Action source', text, findings: found?.findings, change }),
          editorHint('action-text'), findingList(found?.findings ?? [], 'action-text')),
        h('div', { class: 'beside' }, saved.problem(),
          newest > base && base > 0 && h('p', { class: 'is-waiting', role: 'status' }, `! Version ${newest} was registered while you were editing. Your text will replace that version.`),
          name && action && name !== action.name && h('p', {}, 'This registers ', h('bdi', {}, name), inParts`; ${action.name} is not changed.`),
          saved.buttons('action'),
          plan.view(checked, h('p', { class: 'quiet' }, 'The plan appears when the action has no errors and every input has a default.'))))
    },
  }
}
