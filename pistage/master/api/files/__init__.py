"""API routes for artifacts and caches.

`blocks` transfers file blocks for agents and masters. `artifacts` and `caches` are the routes for users, and `content`
streams the file data. `previews` displays artifact files in a browser, authorized by `signed_urls`.

See docs/internals/decisions/0019-artifact-storage.md.
"""
