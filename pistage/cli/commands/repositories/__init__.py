"""Commands for Git providers, repositories and deployment environments.

`forges` manages Git providers. `repos` assembles the `repo` command from `setup` (add, rm), `states` (ls, show) and
`manual_runs` (run). `environments` shows deployments and rolls them back. See
docs/internals/decisions/0025-repositories.md.
"""
