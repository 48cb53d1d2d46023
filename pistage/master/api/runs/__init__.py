"""API routes for runs, and for the actions and scripts that they are created from.

`routes` submits, retries, lists and cancels runs, using `lists`, `retry_checks` and `scripts`. `actions` registers
actions and lints pipeline files. `approvals`, `holds` and `shells` let users intervene in a run. `events`, `why`,
`sources` and `statistics` report on runs, and `retention` controls how long they are stored.

See docs/reference/api.md.
"""
