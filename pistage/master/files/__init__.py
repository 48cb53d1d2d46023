"""Artifact and cache storage: content-addressed blocks, replicated across the masters' disks.

`block_files` stores blocks locally, and `store` replicates them over `transport` to the masters that `placement`
selects. `bundle_reader` reads the files in a bundle. `quotas` and `retention` limit what is stored.
`bundle_tracker` repairs bundles and records their blocks in `state.block_index`, which `sweeper` uses for cleanup.
`uploaded_trees` receives working trees, with `receipts` as proof of the upload and `unsubmitted_blocks` as its limit.
`block_archiver` and `archived_blocks` copy artifacts to the archive. `storage` wires them together.

See docs/internals/decisions/0019-artifact-storage.md.
"""
