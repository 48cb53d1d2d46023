"""Executes one attempt of a task: runs its steps, sends their logs and reports the results.

`runner` drives the attempt, with the objects that `parts` creates. It fetches `secrets`, prepares the workspace
(`checkout`, `received_files`), starts `services`, and walks the `step_tree`. `cancellation` interrupts the work, while
`holds` and `shells` support debugging. Finally `outputs` and `report_files` collect the results, and every event passes
through `masked_events`. Progress is journaled, so a restarted agent can resume the attempt.

`step` runs each step, and `cache_schedule` restores and saves its `caches`. `step_tries` decides which commands run,
`step_commands` builds them from `env_vars` and `step_defaults`, and `command_runner` runs them. These modules share
`step_progress`. Output passes through `step_logs`, `log_filters` and `log_streams`.

When a paused step is resumed, `workspace_edits` finds the user's changes to the working tree.

See docs/internals/decisions/0008-leases-and-the-agents-journal.md.
"""
