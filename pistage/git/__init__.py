"""Wrappers around the `git` executable, shared by masters, agents and the CLI.

`program` runs it in isolation, `user_git` runs it in a user's working tree, and `working_files` lists the files of such
a tree. `local_repository` reads its changes, `history` and `submodules`, for local and remote runs.
See docs/internals/decisions/0025-repositories.md.
"""
