"""API routes for Git providers, repositories and environments.

`forges` and `setup` add Git providers and repositories, and `repository_settings` changes the latter. `hooks` and
`hook_setup` create the webhooks that `deliveries` receives, and `hook_upkeep` finishes their renewal.
`states`, `pipelines` and `badges` show repositories. `checkouts` gives agents the credentials to clone, and
`environments` manages deployments, with `rollback_targets`.

See docs/internals/decisions/0025-repositories.md and docs/internals/decisions/0033-environments.md.
"""
