"""API routes for operating the cluster.

`routes` manages the masters, and `peers` has the routes that masters call on each other. `agents`, `queues` and
`demand` cover agents, queues and autoscaling. `backups` serves backups and confirms restores. `health` serves the
health checks and the metrics, including those from `fleet_metrics`.

See docs/internals/decisions/0005-raft-cluster.md.
"""
