"""A master's on-disk copy of the replicated state.

`database` applies Raft entries to `state.db` and provides read connections. `read_connection` and `step_budget` prevent
slow queries from blocking the event loop. `queries` holds the SQL that reads the state. `checksums` detects disk
corruption, `snapshots` copies the state for other masters and backups, and `layout` defines the data directory.
`block_index` is a local database that is derived from the state. See
docs/internals/decisions/0003-storage.md and docs/internals/decisions/0027-master-performance.md.
"""
