"""The part of the state machine that handles Git repositories and environments.

`commands` dispatches to `setup` (Git providers and repositories), `heads` (ref updates), `identities` (repository ids
and pushes) and `file_schedules`. `head_runs` creates the runs for a ref update, and `rows` loads repositories.
`environments` applies deployment verdicts. See docs/internals/decisions/0025-repositories.md and
docs/internals/decisions/0033-environments.md.
"""
