"""Queries for Git providers, repositories, refs, commit statuses and deployments.

`repository_queries`, `result_queries`, `status_queries` and `deployment_queries` serve the leader's decisions, while
`head_queries` and `environment_queries` serve the API. See docs/internals/decisions/0025-repositories.md.
"""
