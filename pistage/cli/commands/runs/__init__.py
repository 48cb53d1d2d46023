"""Commands that start, inspect and control runs, and read their logs and files.

`run`, `script` and `retry` start runs. `control`, `watch`, `why`, `logs` and `stats` report on them. `approvals`,
`debug` and `resume` act on tasks that wait for a user. `artifacts`, `caches` and `retention` manage stored data. See
docs/reference/cli.md.
"""
