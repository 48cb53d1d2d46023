"""The planner: turns a pipeline file into a plan, and evaluates runtime expressions during the run.

`planning` has the entry points and calls `tasks` or `pipeline_json`, depending on the dialect. `expansion` inlines
actions into a `task_builder`, `graph` orders the tasks, and `reservation` computes their resources. `input_validation`,
`isolation` and the `*_checks` and `*_warnings` modules validate the result. `path_filters` and `local_runs` skip tasks
of a finished plan, and `runtime_expressions` evaluates what depends on the outputs of other tasks.
`step_keys` reads the keys of one step for `expansion`.
`single_task` plans each task for `tasks`, and `changed_tasks` applies its key `changed`.

See docs/reference/pipeline-syntax.md and docs/internals/decisions/0017-runtime-expressions.md.
"""
