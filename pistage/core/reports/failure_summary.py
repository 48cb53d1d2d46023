"""The counts and first names of a run's failures, for views that have one line: commit statuses and notifications."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from pistage.core.values.lines import counted_names, short_line

NAMES_MAX: Final = 3
_NAME_CHARS_MAX: Final = 60


def failures_text(test_count: int, tests: Sequence[str], task_count: int, tasks: Sequence[str]) -> str:
    """Return text such as "1 test (a); 2 tasks (b, c)", or "". A single task is left to the run's reason."""
    parts = []
    if test_count:
        parts.append(counted_names(test_count, "test", _shortened_names(tests)))
    if task_count > 1:
        parts.append(counted_names(task_count, "task", _shortened_names(tasks)))
    return "; ".join(parts)


def _shortened_names(names: Sequence[str]) -> list[str]:
    return [short_line(name, _NAME_CHARS_MAX) for name in names[:NAMES_MAX]]
