// The next times of a schedule, in its own zone and in the viewer's.

import { h } from '../dom.js'
import { table } from '../table.js'
import { ago, textIn, zoneName } from '../time.js'

export function nextTimes(times, zone) {
  const own = zoneName()
  const isSame = zone === own
  return [times.length > 0 && h('p', {}, `The next run is ${ago(times[0])}.`), table(
    isSame ? [`${zone} (your time zone)`] : [zone, `${own} (your time zone)`],
    times.map((at) => h('tr', { key: at },
      h('td', { 'data-name': isSame ? null : zone }, h('time', { datetime: at }, textIn(at, zone))),
      !isSame && h('td', { 'data-name': 'your time zone' }, textIn(at, own)))), { class: 'times' })]
}
