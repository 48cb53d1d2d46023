"""API routes for access control and credentials.

`logins`, `sso` and `terminal_logins` authenticate users, and `invitations` admits agents. `users`, `members`, `tokens`,
`projects` and `offboarding` manage accounts and roles. `secrets` and `registries` store credentials for steps, and
`audit` serves the audit log. `secret_bodies` and `secret_selection` interpret the requests for secrets.

See docs/internals/decisions/0024-access.md.
"""
