"""Request and response types of the HTTP API, shared by the client and the master.

Responses are `TypedDict` classes, in one module per subject; import them from those modules. The models of request
bodies are in `requests`. The OpenAPI document is generated from both, including their docstrings. Times are RFC 3339
strings, and a newer master may add keys. See docs/reference/api.md.

Modules without forward references omit `from __future__ import annotations`. `TypedDict` compiles each annotation that
is a string, which makes commands start more slowly.
"""
