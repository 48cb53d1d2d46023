"""Container networking for the `oci` runtime: addresses, isolation, host names and outbound access.

`networks` gives each container a namespace that is connected to the `router`. `endpoints` and `name_resolution`
maintain its hosts and resolv.conf files. See docs/internals/decisions/0028-runtime-oci.md.
"""
