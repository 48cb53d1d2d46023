"""Access control on a master: authenticates clients and checks their roles.

`directory` caches users, tokens, sessions and projects in memory, and `authorization` checks each request against that
cache. `passwords`, `login_throttle` and `device_codes` implement login, and `token_rules` decides who may create which
API token. `permissive_defaults` reports what a strict project would change.

See docs/internals/decisions/0024-access.md.
"""
