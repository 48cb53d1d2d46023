"""The template language of pipeline files and notifications.

`template` and `expressions` parse it, and `evaluation` and `filters` interpret it within the budget from `values`.
`rendering` applies it to a file's nodes with the parameters of a `scope`. `git_values`, `schedule_values`,
`secret_values` and `runtime_expressions` define special values. `script_injection`, `taint` and `untrusted_inputs` stop
untrusted values from becoming code. `chats` and the `notice_*` modules build notifications.

See docs/internals/decisions/0014-values.md and docs/internals/decisions/0017-runtime-expressions.md.
"""
