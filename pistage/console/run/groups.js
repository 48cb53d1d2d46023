// @ts-check
// The calls and matrices of a run, and the tasks within them.

/** @typedef {import('./types.js').Task} Task */

/** @param {Task} task */
export const parentOf = (task) => task.leg_of ?? task.called_by ?? null

/**
 * Return a function that lists the names of the groups around a task, innermost first.
 * @param {Task[]} tasks @returns {(task: Task) => string[]}
 */
export function groupsIn(tasks) {
  const parents = new Map(tasks.map((task) => [task.name, parentOf(task)]))
  /** @type {(name?: string | null) => string[]} */
  const from = (name) => (name ? [name, ...from(parents.get(name))] : [])
  return (task) => from(parentOf(task))
}

/**
 * List the tasks within the group `name` at any depth, without the groups among them.
 * @param {Task[]} tasks @param {string} name
 */
export function tasksWithin(tasks, name) {
  const groups = new Set(tasks.map(parentOf))
  if (!groups.has(name)) return []
  const around = groupsIn(tasks)
  return tasks.filter((task) => !groups.has(task.name) && around(task).includes(name))
}
