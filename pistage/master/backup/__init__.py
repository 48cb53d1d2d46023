"""Backup and restore of a cluster's state, logs and artifacts.

A backup is a directory with the snapshot `state.backup`, and with `packs` that hold the logs and content blocks.
Backups of earlier releases have `logs/` and `files/` as on a master instead. `create` takes a backup over the API, and
`restore` puts its files into a stopped master's data directory. Both use `copies` to copy and verify files.
`reverted_changes` explains what a restore has undone. See
docs/internals/decisions/0023-backups.md.
"""
