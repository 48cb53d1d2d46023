"""The part of the state machine that handles Git repositories and deployment environments.

`commands` dispatches to `setup` (Git providers and repositories), `heads` (ref updates), `identities` (repository ids
and pushes) and `file_schedules`. `head_runs` creates the runs for a ref update, and `rows` loads repositories.
`ref_history` recognizes refs that were deleted and created again.

`environments` stores environments, and applies the leader's decision on whether each waiting deployment may proceed,
must wait longer, or is stopped. `deployment_records` reads and writes the rows for that.

See docs/internals/decisions/0025-repositories.md and docs/internals/decisions/0033-environments.md.
"""
