// @ts-check
// Computes which jobs of a workflow run on GitHub. GitHub's own libraries parse the files, add the implicit `success()`
// and evaluate each expression. This module only adds the documented order of jobs. It knows nothing of Pistage.

/** @typedef {{files: Record<string, string>, github: object, inputs: object, failing: string[], outputs: Record<string, string>}} Scenario */
/** @typedef {{result: string, outputs: Record<string, unknown>, earlier: Set<string>}} Ended */

/**
 * Return the names of the jobs that run, for each scenario.
 * @param {any} libraries
 * @param {Scenario[]} scenarios
 */
export default async function ({ expressions, parser }, scenarios) {
  /** @type {(source: string, context: object, statuses?: Record<string, boolean>) => any} */
  const evaluate = (source, context, statuses = {}) => {
    const functions = Object.entries(statuses).map(([name, value]) => {
      return { name, minArgs: 0, maxArgs: 0, call: () => new expressions.data.BooleanData(value) }
    })
    const tree = new expressions.Parser(new expressions.Lexer(source).lex().tokens, Object.keys(context), functions).parse()
    const values = JSON.parse(JSON.stringify(context), expressions.data.reviver)
    const result = new expressions.Evaluator(tree, values, new Map(functions.map((one) => [one.name, one]))).evaluate()
    return JSON.parse(JSON.stringify(result, expressions.data.replacer))
  }
  /** @type {(token: any) => [string, any][]} */
  const entries = (token) => [...(token ?? [])].map((pair) => [pair.key.value, pair.value])
  /** @type {(token: any, ...path: string[]) => any} */
  const below = (token, ...path) => path.reduce((outer, key) => Object.fromEntries(entries(outer))[key], token)
  /** @type {(token: any, context: object) => any} */
  const valueOf = (token, context) => (token.expression ? evaluate(token.expression, context) : token.value)

  /** @type {(scenario: Scenario, name: string, inputs: object, prefix: string, ran: string[]) => Promise<Ended>} */
  const runWorkflow = async (scenario, name, inputs, prefix, ran) => {
    const parsed = parser.parseWorkflow({ name, content: scenario.files[name] }, new parser.NoOperationTraceWriter())
    const workflow = await parser.convertWorkflowTemplate(parsed.context, parsed.value)
    if (workflow.errors) throw new Error(`${JSON.stringify(workflow.errors)}\n${scenario.files[name]}`)
    /** @type {Record<string, Ended>} */
    const jobs = {}
    for (const job of workflow.jobs) {
      const id = job.id.value
      /** @type {string[]} */
      const direct = (job.needs ?? []).map((/** @type {any} */ one) => one.value)
      const earlier = new Set(direct.flatMap((one) => [one, ...jobs[one].earlier]))
      const results = [...earlier].map((one) => jobs[one].result)
      const success = results.every((one) => one === 'success')
      const statuses = { always: true, cancelled: false, success, failure: results.includes('failure') }
      const needs = Object.fromEntries(direct.map((one) => [one, { result: jobs[one].result, outputs: jobs[one].outputs }]))
      const context = { github: scenario.github, inputs, needs }
      if (!evaluate(`!!(${job.if.expression})`, context, statuses)) {
        jobs[id] = { result: 'skipped', outputs: {}, earlier }
      } else if (job.ref) {
        const given = Object.fromEntries(entries(job['input-values']).map(([key, one]) => [key, valueOf(one, context)]))
        jobs[id] = { ...(await runWorkflow(scenario, job.ref.value.slice(2), given, `${prefix}${id}/`, ran)), earlier }
      } else {
        ran.push(prefix + id)
        const fails = scenario.failing.includes(prefix + id) && !below(parsed.value, 'jobs', id, 'continue-on-error')
        jobs[id] = { result: fails ? 'failure' : 'success', outputs: { go: scenario.outputs[prefix + id] }, earlier }
      }
    }
    const declared = entries(below(parsed.value, 'on', 'workflow_call', 'outputs'))
    const all = Object.values(jobs).map((one) => one.result)
    return {
      result: ['failure', 'success'].find((one) => all.includes(one)) ?? 'skipped',
      outputs: Object.fromEntries(declared.map(([key, one]) => [key, valueOf(below(one, 'value'), { jobs })])),
      earlier: new Set(),
    }
  }

  const answers = []
  for (const scenario of scenarios) {
    /** @type {string[]} */
    const ran = []
    await runWorkflow(scenario, 'ci.yml', scenario.inputs, '', ran)
    answers.push(ran)
  }
  return answers
}
