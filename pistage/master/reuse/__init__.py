"""Result reuse on the leader: decides which tasks can take an earlier result instead of running.

`reuser` makes the decision for each due task. `inputs` computes the task's key, with file digests from `contents`.
`images` checks that the container images are unchanged, using `lookups` to resolve tags, and `misses` explains why a
task has to run. `merges` proves that a result belongs to a merged pull request. `slots` limits the concurrent work
per repository.

See docs/internals/decisions/0034-result-reuse.md.
"""
