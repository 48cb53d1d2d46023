"""A client for the Docker Engine API, used by the docker runtime.

`address` finds the engine. `client` makes the calls, with help from `aiodocker_adapter`, and raises the exceptions in
`errors`. `facts` interprets the engine's description of itself.
`resource_exhaustion` retries temporary failures. `attached`, `process_end` and `loglines` read container output without
loss: see docs/internals/decisions/0004-log-capture.md.
"""
