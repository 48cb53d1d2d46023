"""Process-level setup for CLI commands.

`signals` runs a command's coroutine and handles signals, and `background` runs an embedded cluster in a thread.
`diagnostics` and `json_log` configure logging, and `memory` tunes malloc and the garbage collector. See
docs/internals/decisions/0016-cli-startup.md.
"""
