"""The leader's side of agent management.

`sessions` accepts each agent's WebSocket, `traffic` handles its messages and `heartbeats` renews its lease. `dispatch`
assigns tasks, and `failure_detector` declares silent agents lost. `retirement` and `cleanup` remove agents and old
runs. `credentials`, `grants` and `file_access` restrict agents that used a join token. `shells` relays debug shells.

See docs/internals/decisions/0008-leases-and-the-agents-journal.md.
"""
