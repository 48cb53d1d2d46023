"""A client of image registries (OCI Distribution Specification), for runtimes that have no engine to ask."""
