"""Commands for authentication and access control.

`login` and `whoami` are for the current user. `users`, `members` and `tokens` manage accounts, project roles and API
tokens, and `audit` shows the audit log. `offboarding` and `requests` are their shared helpers. See
docs/internals/decisions/0024-access.md.
"""
