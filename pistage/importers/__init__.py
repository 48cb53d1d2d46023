"""The converters of `pistage import`, which turn the files of other tools into pipeline files.

`importing` chooses a converter (`github`, `gitlab` or `crontab`), lints its result, and formats it with `writer`. The
converters share `conversion` and `matrix_rows`. `diagnostics` gives their remarks to `lint`.
`declared_versions` reads a project's language versions, also for `pistage init`. Like `core`, this package is pure.
See docs/internals/decisions/0037-importers.md.
"""
