"""Shared building blocks for reading a pipeline file.

`findings` collects diagnostics. `declaration` has the types that declare keys. `fields`, `units` and `names` read and
validate individual values, and `schemas` builds the matching JSON Schema. `unknown_keys`, `misplaced_work`,
`foreign_hints` and `foreign_expressions` explain typos, wrong indentation and the syntax of other CI tools.
`shell_contexts` tracks the quoting in a script, and `key_suggestions` finds the valid keys nearest to an unknown one.

See docs/reference/pipeline-syntax.md.
"""
