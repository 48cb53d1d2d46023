"""Features that only a repository's pipeline files have.

`events` reads the `on` triggers, `filters` matches refs and changed paths, and `filter_warnings` flags filters that
cannot match. `checkouts` and `reuse` read the keys of those names, and `files` resolves a `dep` on another file of the
commit. `pattern_samples` makes example names for `filter_warnings`.

See docs/internals/decisions/0025-repositories.md.
"""
