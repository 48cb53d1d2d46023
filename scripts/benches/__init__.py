"""The benchmarks of `scripts/bench`. docs/reference/benchmarks.md has their results.

A benchmark is a module with `add_options` and `measure`. `groups` starts the servers, `load` sends requests, and `rounds`
measures contestants in turn and prints their ratios. `pipeline` is the realistic workload.
"""
