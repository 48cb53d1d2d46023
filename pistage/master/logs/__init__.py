"""Step logs ("output" in identifiers): storage, replication, compaction, repair, archiving and retention.

`store` queues log frames for the thread in `writer`, which maintains each run's files and index (`run_index`,
`run_state`, `index_blocks`, `stream_files`). `replication`, `replication_leader`, `follower_feed` and `feed_policy`
copy them to other masters.

`compactor` compresses `ended_attempts` into a `compacted_file` each, using `repair` for damaged data. `archiver`
moves old logs to the `archive` with `archive_uploads`, `retention` deletes them, and `run_archive` packs them for
backups. `scans` finds the runs that need such background work. `reading` serves readers.

See docs/internals/decisions/0006-log-replication.md and docs/internals/decisions/0009-log-format.md.
"""
