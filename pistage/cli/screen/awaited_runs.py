"""Formats the runs that a task has waited for.

With the key `wait`, a task can wait for runs of other pipelines. The runs that satisfied the wait are "accepted".
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from pistage.cli.screen import terminal

if TYPE_CHECKING:
    from pistage.api_types.runs import AwaitedRun, Task

_NAMED_MAX: Final = 31  # per pipeline


def awaited_run_lines(task: Task) -> Iterator[str]:
    """Yield one line for each awaited pipeline, such as "accepted Extract#12 of 2025-03-01"."""
    titles: dict[str, list[str]] = {}
    for run in task.get("awaited_runs") or []:
        titles.setdefault(run["pipeline"], []).append(_title(run))
    for runs in titles.values():
        more = f" and {len(runs) - _NAMED_MAX} more, which --json lists" if len(runs) > _NAMED_MAX else ""
        yield terminal.one_line(f"accepted {', '.join(runs[:_NAMED_MAX])}{more}")
    if left_out := task.get("awaited_runs_left_out"):
        yield f"accepted {left_out} more runs"


def _title(run: AwaitedRun) -> str:
    if run["number"] is None:
        title = f"the removed run {run['id']} of {run['pipeline']}"
    else:
        title = f"{run['pipeline']}#{run['number']} of {run['date']}"
    return f"{title} (replaced)" if run["is_replaced"] else title
