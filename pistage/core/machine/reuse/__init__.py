"""Reuse of results in the state: hits and misses. `task_results` keeps the results themselves."""
