"""Parsing and writing of values, so that the same spelling means the same in YAML, in JSON and on the command line.

`text` decodes bytes, and `documents` parses the result with `yaml` or `json_reader` into the tree of `nodes`. `scalars`
resolves types and keeps the spelling of numbers, which `parameters` and `json_writer` preserve. The other modules
handle single formats, such as durations, sizes and PEM. This file imports nothing, so that a client can read its
configuration without loading the rest of Pistage. See docs/internals/decisions/0014-values.md.
"""
