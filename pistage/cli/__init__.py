"""The `pistage` command line interface (CLI).

`root` is the entry point. It imports a command from `commands` only when that command is called, which keeps startup
fast. Commands declare their options with `arguments`, reach a cluster through `connection`, and print with `screen`.
`requested_runtime` checks `--runtime` against a running cluster.
`foreground` and `run_follower` follow a run. `local` has the embedded cluster and the working tree, and `process` sets
up signals and logging.

See docs/internals/decisions/0016-cli-startup.md and docs/internals/decisions/0002-embedded-cluster.md.
"""
