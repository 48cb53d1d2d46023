"""Migration from other tools: recognizes their files, and converts them or explains how to port them.

`documents` detects which tool a file was written for. `github`, `gitlab` and `crontab` convert files for `pistage
import`, and `lint` reports the remarks of that conversion. For other tools (`woodpecker`, `dagu`), `porting` lists all
the changes that a file needs. `interpolation` finds syntax that other tools expand in values, also in pipeline files.
Single keys of other tools in a pipeline file are explained by `pistage.core.definition.document.unknown_keys`. See
docs/guides/migration.md.
"""
