"""A client for the Docker Engine API, used by the docker runtime.

`client` makes the calls, with help from `aiodocker_adapter`, and raises the exceptions in `errors`.
`resource_exhaustion` retries temporary failures. `attached`, `process_end` and `loglines` read container output without
loss: see docs/internals/decisions/0004-log-capture.md.
"""
