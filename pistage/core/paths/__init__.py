"""Glob patterns and path safety for artifacts, caches and path filters.

`patterns` validates the globs in a pipeline file, `selection` matches them against files, and `filters` adds lists with
`!` exclusions. `containment` checks that a stored path or link is safe to extract. See
docs/internals/decisions/0019-artifact-storage.md.
"""
