"""The agent, which runs tasks on a worker machine on behalf of the masters.

`service` connects the parts. `session` maintains the connection to the leader and the lease. Each assignment is
recorded in the `journal`, so that it survives a restart, and is executed by `attempt` on one of the `runtimes`.
`checkout` provides Git working trees, `files` transfers artifacts and caches, and `logs` masks and uploads step logs.
`step_defaults` loads the proxy, variables and certificates that all steps get.
`admission`, `disk_space`, `runs` and `orphans` decide when to accept tasks and clean up after them.

See docs/internals/decisions/0008-leases-and-the-agents-journal.md.
"""
