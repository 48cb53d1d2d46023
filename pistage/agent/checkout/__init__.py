"""Checkouts: the files of a commit, from a mirror or a working tree, on their way into a workspace."""
