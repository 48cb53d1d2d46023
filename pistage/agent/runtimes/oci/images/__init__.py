"""Image storage for the `oci` runtime, as unpacked layers that overlayfs can mount.

`store` pulls images from registries or reads them from `archives`, and `directory` manages the files on disk.
`unpacking` streams each layer into the `unpacker` program. `pull_grants` remembers which credentials have pulled an
image. See docs/internals/decisions/0028-runtime-oci.md.
"""
