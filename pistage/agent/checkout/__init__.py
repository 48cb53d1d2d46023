"""Git checkouts: copies the files of a commit or of a working tree into a task's workspace.

`checkouts` is the entry point. `server_source` fetches through the cached `mirrors`, `working_tree` reads a local
repository, and `uploaded_tree` downloads the tree of a remote run. Each stages its result in `files`, together with a
minimal `.git` built by `history`.

After the files are written, `index` refreshes the Git index. `git_config` configures Git for the steps.
`stored_checkout` keeps the collected files of a deployment on the masters, for rollbacks.

See docs/internals/decisions/0025-repositories.md.
"""
