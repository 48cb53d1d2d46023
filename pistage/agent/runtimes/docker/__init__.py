"""The `docker` runtime, which runs steps in containers of a Docker-compatible engine.

`runtime` connects to the engine through the `engine` package and creates an `executor` for each attempt. A command runs
either as a container's `main_process` or in a `shared_container`, whose channel carries the supervisor's `subcommands`.
`supervisor_startup` starts or resumes a shared container.
`services` runs sidecars, and `workspace` chooses the container for file transfers.
`attachments` provides a container's networks and mounts, `policy` and `binds` restrict what it may access, and
`image_configuration` finds its default user and command. `container_log` and `spool` recover output after a restart:
see docs/internals/decisions/0004-log-capture.md. `image_source` resolves tags through the engine, and `direct_checks`
confirms unchanged ones without it, where `registry_routes` allows that.

Docker and Podman report the same condition with different status codes and messages. After a refusal or an empty
answer, inspect the object and decide from its state. `archives` does that for downloads.
"""
