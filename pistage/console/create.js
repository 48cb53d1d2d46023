// @ts-check
// The condition that every Add form sends, so that adding never replaces what exists.

import { send } from './api.js'

/** The last argument of `send` or `frame.act`. The server answers `conflict` if the name is taken. */
export const CREATE_ONLY = { condition: { 'If-None-Match': '*' } }

/** Return the last argument of `send` or `frame.act` for a form that both adds and edits. @param {boolean} isNew */
export const createIf = (isNew) => (isNew ? CREATE_ONLY : {})

/**
 * Create the resource at `path`.
 * @param {string} path @param {unknown} body @param {object} [query]
 */
export const create = (path, body, query) => send('PUT', path, body, query, /** @type {any} */ (CREATE_ONLY))
