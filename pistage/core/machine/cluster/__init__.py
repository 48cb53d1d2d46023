"""The part of the state machine that manages the cluster itself.

`agents` tracks registered agents, `invitations` their join tokens and credentials, and `logins` browser sessions.
`clock_correction` moves the Raft log's clock back, and `restores` prepares a restored state. See
docs/internals/decisions/0005-raft-cluster.md and docs/internals/decisions/0023-backups.md.
"""
