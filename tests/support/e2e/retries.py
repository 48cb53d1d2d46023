"""The `retry` of tasks in tests that lose agents, engines or disk space."""

from typing import Final

#: Repeats a task whose attempt was lost, but hides no failure of its steps.
AFTER_LOSSES: Final = {"limit": 3, "on": ["lost", "pull"]}
