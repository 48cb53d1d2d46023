"""The agent's communication with the masters.

`credential` joins the cluster, and `authentication` supplies the token and TLS settings. `connection` maintains the
WebSocket session with the leader, whose heartbeats renew the `lease` and correct the `clock`. `reports` sends attempt
events over that session. `master_calls` makes HTTP requests to any master, and `shell_sockets` carries debug shells.

See docs/internals/decisions/0008-leases-and-the-agents-journal.md.
"""
