"""Files of other tools: recognizes them, and explains how to port them.

`documents` detects which tool a file was written for. `pistage.importers` converts those of GitHub Actions and GitLab
CI. For other tools (`woodpecker`, `dagu`), `porting` lists all the changes that a file needs. `layout` recognizes
pipeline files that only put their tasks where another tool does. `interpolation` finds
syntax that other tools expand in values, also in pipeline files. Single keys of other tools in a pipeline file are
explained by `pistage.core.definition.document.unknown_keys`. See docs/guides/migration-by-hand.md.
"""
