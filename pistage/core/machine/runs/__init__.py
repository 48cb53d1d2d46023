"""The part of the state machine that creates runs and drives runs, tasks and attempts through their states.

`submissions` and `retries` create runs. `states` performs the transitions that `dependencies` computes, and consults
`runtime_expressions`, `matrix` and `approval_requests` before it queues a task. `assignments` gives queued tasks to
agents, `attempts` applies the agents' reports, and `cancellation` stops work. `logs`, `artifacts_and_caches` and
`removals` manage what runs leave behind. `waits`, `due_waits` and `probes` implement the key `wait`.
`initiators` determines who caused a run, with `provider_initiators` and `rollback_initiators`.
`task_tree` reads tasks for `states`, and `run_reasons` explains why a run has ended.
`initial_states` and `new_task_rows` prepare the tasks of a new run for `submissions`.

See docs/internals/decisions/0007-scheduling.md and
docs/internals/decisions/0017-runtime-expressions.md.
"""
