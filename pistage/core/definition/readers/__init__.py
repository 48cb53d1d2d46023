"""Readers for the structured keys of a pipeline file, such as `retry`, `matrix` and `services`.

Each module declares the nested keys and the JSON Schema of its key, and has a reader that validates the value and
converts it to types of the plan. `keys.table` and the planner call these readers.

See docs/reference/pipeline-syntax.md.
"""
