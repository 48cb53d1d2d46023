// A scroll bar for any number of lines. Browsers cap an element at some 33 million pixels, so the bar is a scaled map of
// the lines: a short way moves what is seen by as many pixels, a long one goes to that part of the output.

const HEIGHT_MAX = 8_000_000
const REST_MS = 150

// `move(pixels)` and `jump(part)`, from 0 to 1, follow what the user does; `rest()` when they have done it.
export function scaledScroll(scroller, space, { move, jump, rest }) {
  let last = 0
  let part = 0
  let isMoved = false // by the user, just now
  let timer = 0
  const most = () => Math.max(0, scroller.scrollHeight - scroller.clientHeight)
  const end = () => {
    if (!isMoved) return
    isMoved = false
    rest()
  }

  scroller.addEventListener('scroll', () => {
    // When the lines get more room, the browser itself pulls the bar back to its new end.
    if (last > most() && scroller.scrollTop >= most() - 1) last = scroller.scrollTop
    const by = scroller.scrollTop - last
    if (Math.abs(by) < 0.5) return // by `show`
    last = scroller.scrollTop
    isMoved = true
    clearTimeout(timer)
    if (!('onscrollend' in window)) timer = setTimeout(end, REST_MS)
    if (Math.abs(by) > 1.5 * scroller.clientHeight) jump(last / most())
    else move(by)
  }, { passive: true })
  scroller.addEventListener('scrollend', end)
  // Lines that wrap are longer than their share of the bar: where that has no way left, the wheel still moves them.
  scroller.addEventListener('wheel', (event) => {
    const by = event.deltaY * (event.deltaMode === WheelEvent.DOM_DELTA_LINE ? 20 : 1)
    const isThere = by < 0 ? part <= 0 : part >= 1
    const room = by < 0 ? scroller.scrollTop : most() - scroller.scrollTop
    if (event.ctrlKey || isThere || room > Math.abs(by)) return
    event.preventDefault()
    move(by)
  }, { passive: false })

  // The bar shows `part` of `pixels`; not while the user moves it, unless it has no way left and the lines have.
  return function show(where, pixels) {
    part = where
    const height = `${Math.round(Math.min(HEIGHT_MAX, pixels))}px`
    const isStuck = (last <= 0 && part > 0) || (last >= most() - 1 && part < 1)
    if (isMoved && !isStuck) return
    if (space.style.height !== height) space.style.height = height
    scroller.scrollTop = part * most()
    last = scroller.scrollTop
  }
}
