"""Result reuse: skipping a task because an earlier run had the same inputs.

`obstacles` decides which tasks qualify. `keys` computes the reuse key from the task, the file digests of `files` and
the logical date of `dates`. See docs/internals/decisions/0034-result-reuse.md.
"""
