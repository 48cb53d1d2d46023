"""Browser logins to the console.

`verification` checks passwords and login links. `sessions` creates and validates the resulting session cookies.
Sessions are stored in the replicated state, so every master accepts them.

See docs/internals/decisions/0024-access.md.
"""
