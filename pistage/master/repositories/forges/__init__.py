"""API clients for Git providers ("forges" in identifiers): Gitea, Forgejo, GitHub and GitLab.

`interface` defines the common protocol. `gitea`, `github` (with `github_app`) and `gitlab` implement it on top of
`common` and the HTTP client in `http`, which sends every request through its credential's `request_queue`. `payloads`
parses their webhook deliveries.

See docs/internals/decisions/0025-repositories.md.
"""
