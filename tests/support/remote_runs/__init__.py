"""Runs one working tree remotely, locally and as a pushed commit, and compares the results.

`pipelines` makes the manual's and the generated pipelines runnable with `stand_in.sh`, `edits` changes the working
tree, and `comparison` runs the command and the agents.
"""
