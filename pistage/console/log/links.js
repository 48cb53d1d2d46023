// @ts-check
// Finds the web addresses in a log line.

const ADDRESS = /\bhttps?:\/\/[\p{L}\p{N}\p{M}\-._~:/?#[\]@!$&()*+,;=%]+/giu
const PUNCTUATION = '.,:;!?*'

/** Return the start and end of each URL, without the punctuation around it. @param {string} text @returns {number[][]} */
export function linksIn(text) {
  return [...text.matchAll(ADDRESS)].flatMap(({ 0: found, index }) => {
    const address = trimmed(found)
    if (!URL.canParse(address)) return []
    const { username, password } = new URL(address)
    return username || password ? [] : [[index, index + address.length]] // a user name can pose as the host
  })
}

/** Cut at the first bracket that the address did not open, and drop trailing punctuation. @param {string} address */
function trimmed(address) {
  let end = 0
  for (let depth = 0; end < address.length; end += 1) {
    depth += Number('(['.includes(address[end])) - Number(')]'.includes(address[end]))
    if (depth < 0) break
  }
  while (PUNCTUATION.includes(address[end - 1])) end -= 1
  return address.slice(0, end)
}
