"""The audit log ("trail" in identifiers): records changes, logins, rejected requests and access to secrets.

The middleware in `requests` creates an entry for each request, with details from `descriptions`, and `secret_access`
adds entries for secrets. `recorder` writes the entries through Raft, `refusals` aggregates repeated rejections, and
`retention` deletes old entries.

See docs/operations/audit-log.md.
"""
