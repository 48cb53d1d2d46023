"""Converts rows of the cluster state to the response types in `pistage.api_types`.

The modules `runs`, `repositories`, `triggers` and `statistics` each cover one subject, for the routes and the change
feed. `git` and `background_steps` provide parts of a run. See docs/reference/api.md.
"""
