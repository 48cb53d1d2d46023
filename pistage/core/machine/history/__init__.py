"""History compaction: stores the details of finished runs in a compressed form, and restores them when they are needed.

See docs/internals/decisions/0035-history-compaction.md.
"""
