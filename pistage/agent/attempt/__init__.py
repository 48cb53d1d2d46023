"""Executes one attempt of a task: runs its steps, sends their logs and reports the results.

`runner` drives the attempt. It fetches `secrets`, prepares the workspace (`checkout`, `workspace_files`), starts
`services`, and walks the `step_tree`. `step` runs each step with its `env_vars`, `step_defaults`, `caches` and
`step_logs`. `cancellation` interrupts the work, while `holds` and `shells` support debugging. Finally `outputs` and
`report_files` collect the results, and every event passes through `masked_events`. Progress is journaled, so a
restarted agent can resume the attempt.

See docs/internals/decisions/0008-leases-and-the-agents-journal.md.
"""
