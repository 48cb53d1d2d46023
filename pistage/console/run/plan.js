// Reads a plan: the parameters with their origins, and what each step runs.

function* stepsIn(node) {
  if (node.kind === 'step') yield node
  else for (const child of node.children) yield* stepsIn(child)
}

// Each parameter of a task once, as `{name, value, origin}`.
export function parametersOf(task) {
  const all = [...stepsIn(task.body)].flatMap(({ parameters }) => parameters)
  return [...new Map(all.map((one) => [JSON.stringify([one.name, one.value, one.origin]), one])).values()]
}

// The steps of a task as `{id, name, image, does}`: `does` is their script or command.
export function stepsOf(task) {
  const images = new Map(task.contexts.map(({ id, image }) => [id, image]))
  return Array.from(stepsIn(task.body), (step) => ({
    id: step.id, name: step.name, image: images.get(step.context),
    does: step.script ?? step.program?.text ?? [...(step.entrypoint ?? []), ...(step.command ?? [])].join(' '),
  }))
}
