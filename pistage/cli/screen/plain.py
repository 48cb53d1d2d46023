"""The plain view of a run: events as lines on stderr, and step logs on stdout with a task/step prefix."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from pistage.cli.screen import stdio, terminal
from pistage.cli.screen.approvals import verdict
from pistage.cli.screen.holds import outcome_text
from pistage.cli.screen.log_lines import gap_marker
from pistage.cli.screen.progress import format_state, format_waiting, shortened
from pistage.core.wording import actor_name

if TYPE_CHECKING:
    from pistage.cli.screen.progress import RunProgress
    from pistage.client import Chunk, Event, Gap, Run

_COLOUR = stdio.STATE_COLOURS


class PlainScreen:
    """Prints a run's events and logs as they arrive. With `is_single`, log lines have no task/step prefix."""

    def __init__(self, progress: RunProgress, *, is_single: bool = False) -> None:
        self._progress = progress
        self._is_single = is_single
        # The label and the line buffer of each log stream, by its `origin`: (task, attempt, step, stream name).
        self._lines: dict[tuple[str, int, str, str], tuple[str, terminal.TerminalLines]] = {}
        self._print_result: Callable[[], None] | None = None
        self._printed_reasons: tuple[str, ...] = ()  # the step failure reasons that were already printed

    def __enter__(self) -> PlainScreen:
        for note in self._progress.notes:
            self._print_note(note)
        return self

    def __exit__(self, *_: object) -> None:
        self._flush()

    def on_event(self, event: Event) -> None:
        """Print a line about an event."""
        earlier_count = len(self._progress.notes)
        self._progress.apply(event)
        for note in self._progress.notes[earlier_count:]:
            self._print_note(note)
        if line := self._line(event):
            colour = _COLOUR.get(str(event.fields.get("state")))
            print_line = functools.partial(stdio.print_message, line, fg=colour)
            if event.kind == "run_finished":
                self._print_result = print_line  # printed last, because more log output may still arrive
            else:
                print_line()

    def on_chunk(self, chunk: Chunk) -> None:
        """Print the complete lines in a log chunk."""
        label, lines = self._lines.get(chunk.origin) or (self._progress.label(chunk), terminal.TerminalLines())
        self._lines[chunk.origin] = (label, lines)
        for line in lines.feed(chunk.data):
            self._print(label, line)
        sys.stdout.flush()

    def on_gap(self, gap: Gap) -> None:
        """Print a marker where log output is missing."""
        label, lines = self._lines.pop(gap.origin, (self._progress.label(gap), terminal.TerminalLines()))
        for line in [*lines.end(), gap_marker(gap)]:
            self._print(label, line)
        sys.stdout.flush()

    def on_waiting(self, task: str, reason: str) -> None:
        """Print why a task is waiting."""
        print_waiting(task, reason)

    def on_end(self, run: Run) -> None:
        """Print any unterminated log lines, then the run's result."""
        self._flush()
        if self._print_result is not None:
            self._print_result()

    def _flush(self) -> None:
        for label, lines in self._lines.values():
            for line in lines.end():
                self._print(label, line)
        self._lines.clear()
        sys.stdout.flush()

    def _print(self, label: str, line: str) -> None:
        sys.stdout.write(f"{line}\n" if self._is_single else f"{label} | {line}\n")

    def _print_note(self, note: str) -> None:
        stdio.print_message(f"note: {note}", fg="yellow", bold=True)

    def _line(self, event: Event) -> str:
        fields = event.fields
        progress = self._progress
        task = progress.task(str(fields.get("task", "")))
        step = task.steps.get(str(fields.get("step", ""))) if task else None
        now = datetime.now(UTC)
        name = f"{shortened(task.name)}/{shortened(step.name)}" if task and step else ""
        line = ""
        match event.kind:
            case "approval_asked" if task:
                line = "\n".join(task.asked)  # the lines of the approval request
            case "approval_approved" if task:
                line = f"task {task.name}: {verdict('approved', actor_name(fields['owner']), fields['comment'])}"
            case "task_assigned" if task:
                again = f", attempt {task.attempts}" if task.attempts > 1 else ""
                line = f"task {task.name}: started{again}"
            case "attempt_waits" if task and task.reason:
                line = f"task {task.name}: {task.reason}"
            case "step_started" if task and step:
                note = terminal.one_line(str(fields.get("note") or ""))
                line = f"step {name}: started; {note}" if note else f"step {name}: started"
            case "step_held" if task:
                line = "\n".join(progress.hold_lines(task))
            case "hold_ended" if task and step:
                line = f"step {name}: {outcome_text(fields['outcome'], fields['by'])}"
            case "step_finished" if task and step:
                line = f"step {name}: {format_state(step.state, step.elapsed(now), step.reason)}"
                if step.reason and step.reason not in self._printed_reasons:
                    self._printed_reasons += (step.reason,)
            case "task_retried" if task:
                reason = self._unless_printed(task.reason)
                verb = "queued again" if fields.get("is_returned") else "retried"
                line = f"task {task.name}: {verb}{': ' + reason if reason else ''}"
            case "task_finished" if task:
                reason = self._unless_printed(task.reason)
                line = f"task {task.name}: {format_state(task.state, task.elapsed(now), reason)}"
            case _:
                line = self._run_line(event, now)
        return line

    def _run_line(self, event: Event, now: datetime) -> str:
        title = self._progress.title
        run = self._progress.run
        fields = event.fields
        match event.kind:
            case "run_debugged":
                user = actor_name(fields["owner"])
                return terminal.one_line(f"run {title}: {user} opened a debug shell in task {fields['task']}")
            case "run_cancelling":
                return f"run {title}: {run.reason}"
            case "run_finished":
                return f"run {title}: {format_state(run.state, run.elapsed(now), run.reason)}"
            case _:
                return ""

    def _unless_printed(self, reason: str) -> str:
        """Return `reason`, the explanation of a task's result, or "" if printing it would be redundant.

        The explanation is redundant if it only repeats what was already printed for one of the task's steps.
        """
        is_redundant = any(reason.endswith(printed) for printed in self._printed_reasons)
        return "" if is_redundant else reason


def print_waiting(task: str, reason: str) -> None:
    """Print to stderr why a task is waiting."""
    stdio.print_message(f"task {shortened(task)}: {format_waiting(reason)}", fg="yellow")
