"""The master: accepts runs over HTTP, stores their state, assigns their tasks to agents and stores their logs.

Several masters form a cluster that elects a leader with Raft. Every change is a command: the leader proposes it, a
quorum stores it in the Raft log, and each master applies it to its copy of the state. Any master serves requests, and
forwards changes to the leader. Step logs bypass Raft: the leader writes them to files and replicates them to other
masters. See docs/internals/decisions/0005-raft-cluster.md.

`service.Master` starts all components and closes them in reverse order, and `recovery` repairs a data directory
offline. The subpackages are layered, so their imports form no cycles:

    backup/        takes backups over the API and restores them; not used by a running master
    api/           HTTP routes, one file per resource; request forwarding to the leader
    agents/        agent sessions, task dispatch, failure detection
    triggers/      schedules, backfills, downstream triggers, webhook deliveries, notifications
    repositories/  Git repositories and Git providers: polling, mirrors, commit statuses
    splitting/     test splitting
    reuse/         result reuse
    traces/        OpenTelemetry trace export
    files/         artifact and cache storage: blocks, replication, quotas
    logs/          step logs: writing, replication, compaction, archiving, reading, search
    audit/         the audit log
    access/        authentication and authorization of users
    logins/        browser sessions
    sso/           single sign-on
    secrets/       encrypted secrets, their keys, and who may receive them
    planning/      turns a submitted pipeline file into the plan of a run
    tls/           the cluster CA and certificates
    consensus/     the state replica, the driver of `pistage.raft`, connections between masters, membership
    state/         the SQLite state with its snapshots, checksums and queries
    web/           HTTP server and middleware, outbound requests

The main data flows, module by module (=> crosses the network):

    a submitted run   api/runs -> planning/planner -> consensus/replica -> consensus/driver -> state/database
                      -> agents/dispatch -> agents/sessions => agent
    a log line        agent => agents/sessions -> logs/replication -> logs/replication_leader -> logs/store
                      -> logs/writer, and logs/follower_feed => api/peers -> logs/replication on other masters;
                      readers get it from api/logs/routes -> api/logs/response -> logs/reading/walk
    a Raft message    consensus/driver -> consensus/peers => consensus/peers -> consensus/replica
                      -> consensus/driver
    a scheduled run   triggers/schedules -> planning/planner -> consensus/replica, then like a submitted run
"""
