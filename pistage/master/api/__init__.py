"""The master's HTTP API.

Each subpackage has the route classes of one subject, and `views` converts database rows to response types. A handler is
declared with `declaration.Route`. `routes` gives each route class its components from `context`, and wraps the handlers
with `leader_proxy`, `read_consistency`, `query_checks` and `anonymous_fields`. `openapi` generates the OpenAPI document
from the same declarations. The HTTP server and authentication are in `pistage.master.web`.

See docs/reference/api.md, and docs/internals/decisions/0005-raft-cluster.md for request forwarding.
"""
