"""Artifact and cache storage: content-addressed blocks, replicated across the masters' disks.

`block_files` stores blocks locally, and `store` replicates them over `transport` to the masters that `placement`
selects. `bundle_reader` reads the files in a bundle. `quotas` and `retention` limit what is stored, and `sweeper`
repairs and garbage collects blocks. `block_archiver` and `archived_blocks` copy artifacts to the archive. `storage`
wires them together.

See docs/internals/decisions/0019-artifact-storage.md.
"""
