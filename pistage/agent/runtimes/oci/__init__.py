"""The daemonless `oci` runtime, which runs containers with runc or crun, as root or rootless.

`runtime` sets up `privileges`, `cgroups` and the `images` and `network` packages, and creates an `executor` for each
attempt. A `container` is started by `runc` from the config that `specification` builds. Each `command` is then started
through a `supervisor_connection`. See docs/internals/decisions/0028-runtime-oci.md.
"""
