"""Secret masking and reliable delivery of step logs to the masters.

`masking` replaces secrets, in all the forms that `secret_parts` and `encodings` derive from them. `masked_log` applies
the same masks to the agent's own log. `outbox` buffers masked output until the master acknowledges it, using one
`stream` state machine for each stdout and stderr. `workflow_commands` finds lines such as `::error::` in that output,
and `output_delay` keeps a value from overtaking its `::add-mask::` line. `secret_heuristics` tells `secret_parts`
which parts look harmless.

See docs/internals/decisions/0004-log-capture.md and docs/internals/decisions/0020-secrets.md.
"""
