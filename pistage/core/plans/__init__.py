"""Plans: the fully resolved form of a pipeline, which the replicated state stores and agents execute.

`plan` defines `Plan`, `Task` and `Step`. The types for single features are in `approvals`, `artifacts_and_caches`,
`git`, `reuse`, `runtime_expressions`, `scheduled_time` and `secrets`. `transforms`, `resolved_tasks` and `untrusted`
derive modified plans. `env_vars`, `git_variables`, `compat` and `plugin_variables` build the environment of a step.
Plans are created by `core.definition.planner`.

See docs/internals/architecture.md and docs/internals/decisions/0017-runtime-expressions.md.
"""
