"""A master: accepts runs over HTTP, keeps their state, assigns their tasks to agents and stores what they print.

Several masters form a group that elects a leader by Raft. Every change is a command: the leader proposes it, a majority
stores it in the Raft log, and each master applies it to its copy of the state. Any master answers requests; changes are
proxied to the leader. Output does not pass through Raft: the leader writes it to files and copies them to other
masters.

`service.Master` opens all parts and closes them in the reverse order. A folder imports only from folders below it:

    backup/     takes a backup over the API, and brings back what it holds; a running master uses none of it
    api/        HTTP routes, a file for each resource; proxy to the leader
    agents/     sessions with agents, dispatch of tasks, failure detector
    triggers/   schedules, runs that follow others, deliveries of webhooks, notices
    files/      files that outlive their task: blocks, copies, quotas
    output/     what steps print: written, replicated, compressed, archived, read, searched
    logins/     browsers that are logged in
    secrets/    sealed values, the keys that seal them, and who gets them
    planning/   from a submitted definition to the plan of a run
    group/      the replica of the state, the driver of `pistage.raft`, links between masters, membership
    state/      the SQLite state, its snapshots and check sums, and its queries
    web/        HTTP server and middleware, requests to other hosts

How things travel, file by file (=> crosses the network):

    a submitted run    api/runs -> planning/planner -> group/replica -> group/driver -> state/database
                       -> agents/dispatch -> agents/sessions => agent
    a line of output   agent => agents/sessions -> output/replication -> output/replication_leader -> output/store
                       -> output/writer, and output/follower_feed => api/peers -> output/replication of other masters;
                       a reader gets it from api/logs/routes -> api/logs/response -> output/reading/walk
    a Raft message     group/driver -> group/peers => group/peers -> group/replica -> group/driver
    a schedule fires   triggers/cron -> planning/planner -> group/replica, and on as a submitted run
"""
