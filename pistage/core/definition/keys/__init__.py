"""The keys of the pipeline language.

`table` declares every key once. `levels` derives the valid keys of files, tasks and steps from it, `settings` reads and
merges the inherited settings, and `json_schema` builds the schema for editors.

See docs/reference/pipeline-syntax.md.
"""
