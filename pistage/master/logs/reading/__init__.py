"""Reading and searching step logs.

`selection` chooses the streams and `locate` seeks through the index. `walk` then yields log chunks, which it reads
through `files`, with `gaps` describing missing data. `lines` and `line_starts` assemble lines, and `search` matches
them against a `pattern`. `fair_share` limits the event loop time that readers use.

See docs/internals/decisions/0009-log-format.md.
"""
