"""Models that validate the request bodies of the HTTP API, in one module per subject.

All of them derive from `common.Body`. The client does not import them. See docs/reference/api.md.
"""
