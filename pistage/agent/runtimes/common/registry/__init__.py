"""Image resolution for all runtimes, and a registry client (OCI Distribution Specification).

`client` and `repository` talk to registries for the runtimes that have no engine to do so. `references`, `documents`
and `go_json` parse image names and manifests. `tags` applies the pull policy. `attempt_tags`, `attempt_images` and
`logins` pin and pull the images of one attempt with its credentials. `kept_connections` keeps the connections of tag
checks open.

See docs/internals/decisions/0028-runtime-oci.md.
"""
