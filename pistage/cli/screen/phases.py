"""Formats the phases of tasks and the critical path of a run."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Final

from pistage.cli.screen import stdio, terminal

if TYPE_CHECKING:
    from pistage.client import Run, Task

_TRIVIAL_S = 0.1
_TRIVIAL_SHARE = 0.005
_LABELS: Final = {"step": "steps", "capacity": "waiting for capacity", "engine": "private engine"}


def format_phases(seconds: Mapping[str, float]) -> str:
    """Format a total and its parts, such as "9.00s: checkout 1.00s, steps 7.95s, other 0.05s".

    Trivial phases are counted as `other`.
    """
    total = sum(seconds.values())
    least = max(_TRIVIAL_S, _TRIVIAL_SHARE * total)
    shown = {}
    for name, phase_s in seconds.items():
        is_notable = phase_s >= least and name != "other"
        if name == "step" or is_notable:
            shown[name] = phase_s
    rest = sum(phase_s for name, phase_s in seconds.items() if name not in shown)
    if rest:
        shown["other"] = rest
    parts = (f"{_label_of(name)} {stdio.duration(phase_s)}" for name, phase_s in shown.items())
    return terminal.one_line(f"{stdio.duration(total)}: {', '.join(parts)}")


def phase_lines(task: Task) -> Iterator[str]:
    """Yield the line of `show` with the phases of a task, if it ran and has finished."""
    if task.get("phases") and task.get("started_at"):
        yield f"time {format_phases(_seconds_by_phase(task))}"


def critical_path_lines(run: Run) -> Iterator[str]:
    """Yield the line of `show` with the critical path of a finished run that has several tasks."""
    tasks = {task["name"]: task for task in run.get("tasks") or []}
    path = [name for name in run.get("critical_path") or [] if name in tasks]
    if len(tasks) > 1 and path:
        parts = (f"{name} {stdio.duration(_total_seconds(tasks[name]))}" for name in path)
        yield terminal.one_line(f"critical path: {' > '.join(parts)}")


def _label_of(phase_name: str) -> str:
    return _LABELS.get(phase_name, phase_name.replace("_", " "))


def _total_seconds(task: Task) -> float:
    return sum(_seconds_by_phase(task).values())


def _seconds_by_phase(task: Task) -> dict[str, float]:
    seconds = defaultdict[str, float](float)
    for phase in task["phases"]:
        seconds[phase["name"]] += phase["duration_s"]
    return seconds
