"""The SQL queries that read `state.db`, with one module per subject.

Most functions take a `Snapshot` from `state.database`, and return rows or small value objects. Only `core.machine`
writes the tables. See docs/internals/decisions/0003-storage.md.
"""
