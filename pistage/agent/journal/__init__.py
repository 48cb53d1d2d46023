"""The agent's journal: a write-ahead log that lets a restarted agent resume its attempts.

`entries` defines the journal and each attempt's records, `segment` is the file format, and `pending_assignments` tracks
assignments until they are durable.

See docs/internals/decisions/0008-leases-and-the-agents-journal.md.
"""
