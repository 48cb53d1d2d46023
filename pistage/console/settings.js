// What a viewer chose for this browser: theme, time zone, times in logs. Every tab follows at once.

const PREFIX = 'pistage.'
const DEFAULTS = { theme: 'system', zone: 'local' }
const listeners = new Set()

function stored(name) {
  try {
    return localStorage.getItem(PREFIX + name)
  } catch {
    return null // a browser that keeps nothing
  }
}

const known = new Map() // a list of runs asks hundreds of times

export const settings = {
  get(name) {
    if (!known.has(name)) known.set(name, stored(name) ?? DEFAULTS[name] ?? null)
    return known.get(name)
  },
  set(name, value) {
    known.set(name, value)
    try {
      localStorage.setItem(PREFIX + name, value)
    } catch {
      // it holds until the page is closed
    }
    for (const listener of listeners) listener(name)
  },
  onChange(listener) {
    listeners.add(listener)
    return () => listeners.delete(listener)
  },
}

addEventListener('storage', ({ key }) => {
  if (!key?.startsWith(PREFIX)) return
  const name = key.slice(PREFIX.length)
  known.delete(name)
  for (const listener of listeners) listener(name)
})

function applyTheme() {
  const theme = settings.get('theme')
  if (theme === 'system') delete document.documentElement.dataset.theme
  else document.documentElement.dataset.theme = theme
}

settings.onChange(applyTheme)
applyTheme()
