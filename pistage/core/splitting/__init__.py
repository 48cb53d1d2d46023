"""Test splitting (`split`): divides a task's test files among matrix jobs by their durations.

The leader selects the files and divides them once per run (`partition`), so no two jobs can disagree. An agent
attributes the tests of its JUnit reports to its files (`attribution`), and derives their durations (`timings`).
See docs/guides/test-splitting.md.
"""
