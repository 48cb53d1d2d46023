"""The runtime interface, and the code that all runtimes share.

`contract`, `file_trees` and `disk_caches` define the interfaces. `containers`, `binds`, `volumes`, `devices` and
`step_users` hold the rules for setting up a container. `programs` and `packages` run scripts with their requirements,
and `output_files` reads what steps export. `registry`, `pulls` and `image_ids` resolve and pull images.

See docs/internals/decisions/0015-step-supervisor.md.
"""
