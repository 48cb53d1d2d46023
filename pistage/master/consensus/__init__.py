"""Replicates the masters' state with Raft, by connecting the `pistage.raft` core to disk and network.

The rest of the master uses `replica` to propose commands and order reads, and `pending` tracks those requests. `driver`
executes the core's actions: `log_writer` writes to `raft_log`, `applier` updates the state, and `peers` sends messages.
`log_retention` compacts the log where `trimming` allows it, and `state_upkeep` installs snapshots and shrinks the
state. `bootstrap`, `handshake` and `members` form the cluster and change its membership. `clock` agrees on the time.
See docs/internals/decisions/0005-raft-cluster.md.
"""
