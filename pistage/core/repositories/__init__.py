"""The pure logic of Git repository integration: from ref changes to runs, deployments and commit statuses.

`advertisement` parses a server's refs, `comparison` turns their changes into events, and `ref_updates` records the
resulting runs. `commits` holds the pipeline files to plan. `statuses`, `approval_gates` and `head_states` summarize
results. `untrusted`, `merge_queue` and `pushes` determine trust and who pushed. `settings` and `environments` hold the
configuration. See docs/internals/decisions/0025-repositories.md and
docs/internals/decisions/0030-commit-statuses.md.
"""
