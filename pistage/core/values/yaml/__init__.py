"""A YAML 1.2 parser that builds a tree of nodes with source positions, and gives user-friendly error messages.

It follows the specification with the core schema, and supports anchors, aliases and merge keys. Tags, non-scalar keys
and multiple documents are rejected with specific errors. It also accepts common mistakes: closing brackets and quotes
that are not indented enough, and those that `repairs` fixes.

The parser is layered: `rows`, then `scalars`, `flow_collections` and `reader`. See
docs/internals/decisions/0014-values.md.
"""
