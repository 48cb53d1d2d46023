"""Commands that start and administer a cluster.

`serve` and `dev` run the servers. `masters` has the `cluster` commands, and uses `init_files`, `install` and
`restore`. `agents`, `invitations` (join tokens), `projects` and `queues` manage those objects through the API. See
docs/operations/deployment.md.
"""
