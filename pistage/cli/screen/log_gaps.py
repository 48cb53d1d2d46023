"""Warnings about gaps in logs, and notes about step caches, printed to stderr when logs are copied as raw bytes."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from pistage.cli.screen import terminal
from pistage.cli.screen.progress import FINISHED_STATES
from pistage.cli.screen.task_tree import TaskTree
from pistage.client import Source

if TYPE_CHECKING:
    from pistage.cli.screen.progress import RunProgress
    from pistage.client import Run, Selection, Step

_STREAMS = ("stdout", "stderr")


def gap_warnings(run: Run, progress: RunProgress, selection: Selection, count: int | None) -> Iterator[str]:
    """Yield a warning for each selected step whose stdout or stderr log has bytes missing.

    `count` is the number of log bytes that the CLI downloaded, or None if the logs were filtered. If a finished run's
    records show more bytes than `count`, a further warning reports the difference as lost.
    """
    expected = 0  # the bytes that the masters should have
    is_expected_known = True
    selected_streams = [name for name in _STREAMS if selection.stream in {None, name}]  # None selects both
    for place, step in _steps(run, selection):
        for stream in selected_streams:
            printed, missing = _counts(step, stream)
            if printed is None:
                is_expected_known = False
            else:
                expected += printed - missing
            if missing:
                yield (
                    f"{progress.label(place)}: {missing:,} of {printed or 0:,} bytes on {stream} are missing: "
                    "the log exceeded its size limit, or the masters lost them; --timestamps shows where"
                )
    # A task carried over from a retried run has its logs in that run, where they may have been deleted.
    has_carried_over = any(task.get("kept_from") for task in run.get("tasks") or [])
    if count is None or not is_expected_known or has_carried_over:
        return
    if count < expected and run["state"] in FINISHED_STATES:
        yield f"{expected - count:,} of {expected:,} bytes were lost with the masters that stored them"


def notes_of_steps(run: Run, progress: RunProgress, selection: Selection) -> Iterator[str]:
    """Yield one line for each selected step that has a note from its agent, such as a cache hit or miss.

    The line starts with the task and step.
    """
    for place, step in _steps(run, selection):
        if note := step.get("note"):
            yield f"{progress.label(place)}: {terminal.one_line(note)}"


def _steps(run: Run, selection: Selection) -> Iterator[tuple[Source, Step]]:
    """Yield each selected step with its location. A service is included only if the selection names it."""
    for task in TaskTree(run.get("tasks") or []).leaves(selection.task):
        for attempt in task.get("attempts") or []:
            services = (attempt.get("services") or []) if selection.step else []
            for step in (*(attempt.get("steps") or []), *services):
                if selection.step in {None, step["id"]}:
                    place = Source(task=task["name"], attempt=attempt["number"], step=step["id"], stream="", at="")
                    yield place, step


def _counts(step: Step, stream: str) -> tuple[int | None, int]:
    """Return the number of bytes that a step wrote to a stream (None if unknown), and how many of them are missing."""
    if stream == "stdout":
        return step.get("stdout_bytes"), step.get("stdout_missing") or 0
    return step.get("stderr_bytes"), step.get("stderr_missing") or 0
