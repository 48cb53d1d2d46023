"""Images for the runtime `oci`: pulled or read from archives, and kept as layers that an overlay can mount."""
