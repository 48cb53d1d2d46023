"""API routes for Git providers, repositories and environments.

`forges` and `setup` add Git providers and repositories, and `hooks` creates the webhooks that `deliveries` receives.
`states`, `pipelines` and `badges` show repositories. `checkouts` gives agents the credentials to clone, and
`environments` manages deployments.

See docs/internals/decisions/0025-repositories.md and docs/internals/decisions/0033-environments.md.
"""
