"""Converts GitLab CI pipelines.

`documents` expands the file, and `pipeline` orders its jobs. `jobs` converts each one with its `rules` and `scripts`.
`sharing` then removes repetition from the result. `shell_variables` finds the variables that a script needs.
"""
