"""Planning on the master: turns a submitted pipeline file or action into the plan of a run.

`planner` does the work in threads, with `batches` for many runs at once, `runner_role` for that role's restrictions,
and `stored_warnings`. `commits`, `manual_runs` and `scheduled` build submissions from repositories and schedules.
`refused_run` creates a failing plan when a trigger cannot be planned. `runtime_expressions` evaluates the values that
become known only during a run. `outdated` finds the stored files that an upgrade affects.

See docs/guides/pipelines.md and docs/internals/decisions/0017-runtime-expressions.md.
"""
