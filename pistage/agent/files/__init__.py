"""Transfer of artifacts and caches between the agent and the masters.

`transfers` uploads and downloads bundles of files. It splits their contents into content-addressed blocks with
`chunking`, and sends them with `requests`. `block_cache` retains the blocks of caches on the agent's disk.
`unpacked_trees` retains large bundles as files, which `overlay` gives to a workspace copy-on-write.
`file_times`, `artifact_times` and `file_modes` decide which times and modes the files get there.

See docs/internals/decisions/0019-artifact-storage.md.
"""
