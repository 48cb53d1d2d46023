"""The logic of Pistage, as pure code without clocks, random numbers, sockets or `await`.

`definition` reads pipeline files (using `values` for YAML and JSON) and compiles them into the `plans` of runs.
`machine` is the replicated state machine, which applies the Raft `commands`. `scheduler` follows the resulting
`changes` and places tasks on agents. `cron`, `triggers`, `repositories`, `reuse` and `reports` hold the rules of these
features. The top-level modules hold shared types (`model`, `access`, `limits`) and smaller rules. See
docs/internals/architecture.md.
"""
