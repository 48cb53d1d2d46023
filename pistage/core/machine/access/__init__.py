"""The access control part of the state machine: users, roles and credentials.

`accounts` stores users, roles and API tokens. `user_identities` applies identity commands with `linked_accounts`,
`group_expiry` and `renames`. `owners` finds the objects that depend on a user's role, and `organizations` the
repositories that outlast its lapse. `project_isolation` separates projects, and `rows` feeds the masters' in-memory
caches. See docs/internals/decisions/0024-access.md.
"""
