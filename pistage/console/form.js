// A form for the inputs of a definition, made of their JSON Schema. Values that nobody touched are not sent.

import { h } from './dom.js'
import { apart, inText } from './marks.js'
import { said } from './said.js'

// The fields for a schema; `needed` and `given` are names that it may not have.
export function fieldsOf(schema, needed = [], given = []) {
  const properties = schema?.properties ?? {}
  const required = new Set([...(schema?.required ?? []), ...needed])
  const names = new Set([...Object.keys(properties), ...needed])
  if (schema?.additionalProperties !== false) given.forEach((name) => names.add(name))
  return [...names].map((name) => {
    const known = Object.hasOwn(properties, name) ? properties[name] : {}
    const type = known.type ?? (typeof known.default === 'boolean' ? 'boolean' : undefined)
    return { ...known, name, type, isRequired: required.has(name) }
  })
}

// What to send as `with`. The API turns texts into the types of declared inputs; others take the type of their default.
export function valuesToSend(fields, values) {
  const known = new Map(fields.map((field) => [field.name, field]))
  const sent = [...values].filter(([name, value]) => known.has(name) && !(value === '' && known.get(name).default === undefined))
  return Object.fromEntries(sent.map(([name, value]) => [name, typed(known.get(name), value)]))
}

function typed(field, value) {
  const isLike = (one) => typeof one === typeof field.default
  if (field.type || typeof value !== 'string' || typeof field.default === 'string' || field.default === undefined) return value
  try {
    const read = JSON.parse(value)
    return isLike(read) ? read : value
  } catch {
    return value
  }
}

// `values` is a Map of what was changed; `change(name, value)` has undefined for a field that is left alone again.
export function inputForm({ fields, values, findings = [], change }) {
  return fields.map((field, at) => {
    const id = `input-${at}`
    const faults = findings.filter(({ path }) => path === `with.${field.name}` || path?.startsWith(`with.${field.name}[`))
    const isChanged = values.has(field.name)
    const value = isChanged ? values.get(field.name) : field.default
    const props = {
      id, required: field.isRequired && field.default === undefined,
      'aria-invalid': faults.length > 0, 'aria-describedby': `${id}-about`,
    }
    const isCheck = field.type === 'boolean' && field.default !== undefined
    return h('div', { class: ['field', isCheck && 'is-check'], key: `field ${field.name}` },
      h('label', { for: id }, h('bdi', {}, field.title || field.name),
        props.required && h('span', { class: 'quiet' }, ' (required)')),
      h('div', { class: 'control' }, control(field, value, props, (to) => change(field.name, to)),
        isChanged && field.default !== undefined && h('button', {
          type: 'button', class: 'plain', 'aria-label': inText`Reset ${field.name} to its default`, title: 'Reset to default',
          on: { click: () => change(field.name, undefined) },
        }, '↺')),
      h('p', { id: `${id}-about`, class: 'hint' }, about(field)),
      faults.map((one) => h('p', { class: 'is-failed' }, '✗ ', said(one.message))))
  })
}

function about(field) {
  const said = [field.title && field.title !== field.name && field.name, field.description]
  const { minimum: least, maximum: most } = field
  if (least !== undefined && most !== undefined) said.push(`${least} to ${most}`)
  else if (least !== undefined) said.push(`at least ${least}`)
  else if (most !== undefined) said.push(`at most ${most}`)
  if (field.type === 'array' && !field.items?.enum) said.push('one per line')
  if (field.pattern) said.push(field.format === 'version' ? 'a version, such as 1.4.0' : `matches ${field.pattern}`)
  return said.filter(Boolean).map(apart).join(' · ')
}

function control(field, value, props, change) {
  if (field.type === 'array') return listControl(field, value ?? [], props, change)
  if (field.enum || (field.type === 'boolean' && field.default === undefined)) {
    const options = field.enum ?? [true, false]
    const isOpen = field.default === undefined
    return h('select', {
      ...props, value: value === undefined ? '' : String(value),
      on: { change: ({ target }) => change(target.value === '' && isOpen ? undefined : target.value) },
    }, isOpen && h('option', { value: '' }, props.required ? 'Select …' : '–'), options.map((one) => h('option', { value: String(one) }, String(one))))
  }
  if (field.type === 'boolean') {
    return h('input', {
      ...props, required: false, type: 'checkbox', checked: String(value) === 'true', on: { change: ({ target }) => change(target.checked) },
    })
  }
  const stored = value?.from_secret // a run that is started again gets it from the store again
  const shown = stored === undefined ? props : { ...props, required: false, placeholder: `from secret ${stored}` }
  return textControl(field, value === undefined || stored !== undefined ? '' : String(value), shown, change)
}

function textControl(field, value, props, change) {
  const input = ({ target }) => change(target.value)
  if (value.includes('\n')) return h('textarea', { ...props, rows: Math.min(12, value.split('\n').length + 1), value, on: { input } })
  const paste = (event) => { // a field of one line would drop its newlines
    const text = event.clipboardData.getData('text').replace(/\r\n?/g, '\n')
    if (!text.trimEnd().includes('\n')) return
    event.preventDefault()
    const { selectionStart: from, selectionEnd: to } = event.target
    change(value.slice(0, from) + text + value.slice(to))
  }
  const isNumber = field.type === 'integer' || field.type === 'number'
  const kind = field.writeOnly ? { type: 'password', autocomplete: 'new-password' } : { type: field.format === 'date' ? 'date' : 'text', autocomplete: 'off' }
  return h('input', { ...props, ...kind, inputmode: isNumber ? 'decimal' : null, value, on: { input, paste } })
}

// A run that is started again has its lists as JSON.
function itemsOf(value) {
  if (Array.isArray(value)) return value
  try {
    const read = JSON.parse(value)
    return Array.isArray(read) ? read : [value]
  } catch {
    return [value]
  }
}

function listControl(field, value, props, change) {
  const items = itemsOf(value).map(String)
  const options = field.items?.enum
  if (!options) {
    const input = ({ target }) => change(target.value === '' ? [] : target.value.split('\n'))
    return h('textarea', { ...props, rows: Math.min(12, Math.max(2, items.length + 1)), value: items.join('\n'), on: { input } })
  }
  const toggle = (option, isOn) => change(options.map(String).filter((one) => (one === option ? isOn : items.includes(one))))
  return h('span', { id: props.id, role: 'group', class: 'options', 'aria-label': field.title || field.name }, options.map(String).map((option) =>
    h('label', {}, h('input', { type: 'checkbox', checked: items.includes(option), on: { change: ({ target }) => toggle(option, target.checked) } }), ' ', h('bdi', {}, option))))
}
