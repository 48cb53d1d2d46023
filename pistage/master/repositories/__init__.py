"""Git repository integration: starts runs for pushes, tags and pull requests, and reports commit statuses.

`watcher` runs a `watch` for each repository. It uses `polling` to compare the ref `listing` with the state,
`commit_reader` to read commits from the `mirror`, `event_runs` and `path_filters` to plan runs, and `status_poster` to
report results. `remotes` supplies credentials and the Git provider clients in `forges`, and `push_attribution` records
who pushed. `edited_pull_requests` repeats the runs that an edit alters. `forge_monitor` reports rate limits and
expiring tokens. `deployer` and `deployment_order` order deployments by commit `history`, and
`deployment_refusals` explains why an environment refuses one.

See docs/internals/decisions/0025-repositories.md.
"""
