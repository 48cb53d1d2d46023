"""The runtime `oci`: containers from images without a daemon, by runc or crun."""
