"""Support for running pipelines on this machine without a remote cluster.

`embedded` runs a master and an agent in the data directory that `home` manages. It picks a runtime with `probes` and
`oci_probes`, after `system` has checked the platform. `tree_paths` and `working_tree` read a Git working tree for local
runs. `init_templates`, `recipes` and `python_dependencies` generate the pipeline for `pistage init`.

See docs/internals/decisions/0002-embedded-cluster.md.
"""
