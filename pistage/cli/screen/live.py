"""The live view of a run in a terminal: the task graph with steps, durations and the latest log lines.

Each top-level task has a panel. Its `legs` are the jobs of a matrix, or the tasks of a call. A task with legs shows
those instead of steps.
"""

from __future__ import annotations

import logging
import sys
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final, TextIO

from rich.console import Console, ConsoleOptions, Group, RenderableType, RenderResult
from rich.live import Live
from rich.panel import Panel
from rich.table import Table
from rich.text import Text

from pistage.cli.screen import terminal
from pistage.cli.screen.log_lines import gap_marker, readable
from pistage.cli.screen.progress import FINISHED_STATES, Row, format_state, format_waiting, shortened
from pistage.cli.screen.stdio import STATE_COLOURS

if TYPE_CHECKING:
    from collections.abc import Iterable

    from pistage.cli.screen.progress import ProgressItem, RunProgress, TaskProgress
    from pistage.client import Chunk, Event, Gap, Run

_GLYPHS: Final = {
    "pending": "·",
    "queued": "○",
    "held": "‖",
    "succeeded": "✓",
    "failed": "✗",
    "cancelled": "⊘",
    "lost": "?",
    "skipped": "↷",
}
_CURRENT: Final = frozenset({"running", "held", "failed"})  # a long list of steps scrolls to a step in these states
#: If not all tasks fit on the screen, those whose state has the lowest number are shown.
_URGENCY: Final = {"running": 0, "failed": 1, "lost": 1, "queued": 2}
_LEAST_URGENT: Final = 3  # for all other states
_SPINNER: Final = "⠋⠙⠹⠸⠼⠴⠦⠧⠇⠏"
_PANEL_WIDTH_MIN: Final = 30
_PANEL_WIDTH_MAX: Final = 56
_TAIL_SHOWN: Final = 8
_REFRESH_PER_S: Final = 8
_STEPS_SHOWN: Final = 12
_LEGS_SHOWN: Final = 5
_ASKING_SHOWN: Final = 3  # most tasks shown that await approval, and most that are paused


class LiveScreen:
    """Redraws a run's progress on stderr until the run finishes.

    Step logs are shown as plain text, never interpreted as markup or control codes.
    """

    def __init__(self, progress: RunProgress, console: Console | None = None) -> None:
        self._progress = progress
        self._console = console or Console(stderr=True, highlight=False)
        # For each log stream (`Chunk.origin`): its label, and the buffer that assembles its lines.
        self._lines: dict[tuple[str, int, str, str], tuple[str, terminal.TerminalLines]] = {}
        self._live = Live(self, console=self._console, refresh_per_second=_REFRESH_PER_S, redirect_stdout=False)

    def __enter__(self) -> LiveScreen:
        before = sys.stderr
        self._live.__enter__()
        self._move_logging(before, sys.stderr)  # print the process's own log lines above the live view
        return self

    def __exit__(self, *_: object) -> None:
        redirected = sys.stderr
        self._live.__exit__(None, None, None)
        self._move_logging(redirected, sys.stderr)

    def _move_logging(self, old: TextIO | None, new: TextIO) -> None:
        for handler in logging.getLogger().handlers:
            if isinstance(handler, logging.StreamHandler) and handler.stream is old:
                handler.setStream(new)

    def on_event(self, event: Event) -> None:
        """Update the live terminal view with an event of the run, such as the start of a step.

        The change appears at the next redraw.
        """
        self._progress.apply(event)
        if event.kind == "step_started" and (note := event.fields.get("note")):
            self._progress.tail.append(terminal.one_line(f"{event.fields['task']} | [{note}]"))

    def on_chunk(self, chunk: Chunk) -> None:
        """Add a chunk's complete lines to the log tail."""
        label, lines = self._lines.setdefault(chunk.origin, (self._progress.label(chunk), terminal.TerminalLines()))
        for line in readable(lines.feed(chunk.data)):
            self._progress.tail.append(f"{label} | {line}")

    def on_gap(self, gap: Gap) -> None:
        """Add a note about missing log output to the log tail."""
        label, lines = self._lines.pop(gap.origin, (self._progress.label(gap), terminal.TerminalLines()))
        self._progress.tail.extend(f"{label} | {line}" for line in [*lines.end(), gap_marker(gap)])

    def on_waiting(self, task: str, reason: str) -> None:
        """Show in a task's panel why it is waiting, until its next event."""
        if (known := self._progress.task(task)) is not None and known.state in {"pending", "queued"}:
            known.reason = format_waiting(reason)

    def on_end(self, run: Run) -> None:
        """Draw the final state, including unterminated log lines. It remains on the terminal."""
        for label, lines in self._lines.values():
            self._progress.tail.extend(f"{label} | {line}" for line in lines.end())
        self._live.refresh()

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        now = datetime.now(UTC)
        height = (options.height or console.size.height) - 2  # leaves a margin
        tail_height = min(_TAIL_SHOWN, max(2, height // 4))  # about a quarter of the screen
        tail = list(self._progress.tail)[-tail_height:]
        notes = self._notes()
        yield from notes
        graph_height = height - len(tail) - len(notes) - 2  # one line for the summary, and one to spare
        yield self._graph(options.max_width, now, graph_height)
        yield self._summary(now)
        yield from (Text(line, style="bright_black", no_wrap=True, overflow="ellipsis") for line in tail)

    def _notes(self) -> list[Text]:
        """Return the lines above the graph: the run's notes, then approval requests and paused steps."""
        requests = [task.asked for task in self._progress.every_task.values() if task.asked][:_ASKING_SHOWN]
        held = [task for task in self._progress.every_task.values() if task.held][:_ASKING_SHOWN]
        holds = [self._progress.hold_lines(task) for task in held]
        lines = [f"note: {note}" for note in self._progress.notes]
        for paragraph in requests + holds:  # each is a list of lines
            lines += paragraph
        return [Text(line, style="bold yellow") for line in lines]

    def _summary(self, now: datetime) -> Text:
        run = self._progress.run
        tasks: list[TaskProgress] = []
        for top in self._progress.tasks.values():
            if top.is_call and top.legs:
                tasks += top.legs.values()
            else:
                tasks.append(top)
        passed = sum(task.state in {"succeeded", "skipped"} for task in tasks)
        text = Text()
        text.append(f"{_glyph(run, now)} {self._progress.title} ", style=_style(run.state))
        text.append(format_state(run.state, run.elapsed(now), run.reason), style=_style(run.state))
        text.append(f"   {passed}/{len(tasks)} tasks", style="bright_black")
        return text.append(_reused(tasks), style="bright_black")

    def _graph(self, width: int, now: datetime, height: int) -> RenderableType:
        levels = self._progress.levels()
        rows = [row for level in levels for row in _fit(level, width)]
        # A row of panels also needs two lines for its borders, and one for the arrow to the next level.
        needed_height = sum(3 + max(_height(task) for task in row) for row in rows)
        if needed_height > height:
            return self._list(levels, now, height)
        parts: list[RenderableType] = []
        for number, level in enumerate(levels):
            if number:
                parts.append(Text("  ▼", style="bright_black"))
            parts += [self._row(row, width, now) for row in _fit(level, width)]
        return Group(*parts)

    def _row(self, tasks: list[TaskProgress], width: int, now: datetime) -> Table:
        grid = Table.grid(padding=(0, 1, 0, 0))
        panel_width = min(_PANEL_WIDTH_MAX, width // len(tasks) - 1)  # without the padding between panels
        height = max(_height(task) for task in tasks) + 2  # with the top and bottom borders
        for _ in tasks:
            grid.add_column(width=max(panel_width, 10))
        grid.add_row(*(self._panel(task, now, height) for task in tasks))
        return grid

    def _panel(self, task: TaskProgress, now: datetime, height: int) -> Panel:
        title = Text(f"{_glyph(task, now)} {terminal.one_line(task.name)}", style=_style(task.state))
        again = f"attempt {task.attempts}" if task.attempts > 1 else ""
        held = "held" if task.held else ""
        about = " · ".join(part for part in (held, again, task.elapsed(now)) if part)
        needs = f"after {', '.join(task.needs)}" if task.needs else None
        if task.legs:
            lines = [_leg_line(task), *(self._leg(one, now) for one in _notable_legs(task))]
        else:
            lines = [self._step(task, row, now) for row in _visible_rows(task)]
        if _has_reason_to_show(task):
            lines.append(Text(task.reason, style=_style(task.state), no_wrap=True, overflow="ellipsis"))
        title.append(f"  {about}" if about else "", style="bright_black")
        return Panel(
            Group(*lines),
            title=title,
            title_align="left",
            subtitle=Text(terminal.one_line(needs), style="bright_black") if needs else None,
            subtitle_align="left",
            border_style=_style(task.state),
            height=height,
        )

    def _leg(self, leg: TaskProgress, now: datetime) -> Text:
        reason = f"  {leg.reason}" if leg.reason and leg.state not in FINISHED_STATES else ""
        line = f"{_glyph(leg, now)} {terminal.one_line(leg.name)}{reason}"
        return Text(line, style=_style(leg.state), no_wrap=True, overflow="ellipsis")

    def _step(self, task: TaskProgress, row: Row, now: datetime) -> Text:
        indent = "  " * row.depth
        if row.step is None:  # a heading, or a count of hidden rows
            return Text(f"{indent}{row.label}", style="bright_black", no_wrap=True, overflow="ellipsis")
        step = task.steps[row.step]
        text = Text(f"{indent}{_glyph(step, now)} ", style=_style(step.state), no_wrap=True, overflow="ellipsis")
        text.append(shortened(row.label), style="" if step.state != "pending" else "bright_black")
        text.append(f"  {step.elapsed(now)}" if step.started_at else "", style="bright_black")
        if step.state == "failed" and step.exit_code is not None:
            text.append(f"  exit code {step.exit_code}", style="red")
        elif step.state == "held":
            text.append("  held", style=_style(step.state))
        return text

    def _list(self, levels: list[list[TaskProgress]], now: datetime, height: int) -> RenderableType:
        """Render one line per task, for when the panels are too tall.

        If there are too many tasks even for that, running and failed tasks take priority.
        """
        tasks = [task for level in levels for task in level]
        shown = tasks
        if len(tasks) > height:
            shown = _most_urgent(tasks, count=max(1, height - 1))  # one line remains for the count of the others
        lines = [self._task_line(task, now) for task in shown]
        if len(shown) < len(tasks):
            lines.append(Text(f"… and {len(tasks) - len(shown)} more tasks", style="bright_black"))
        return Group(*lines)

    def _task_line(self, task: TaskProgress, now: datetime) -> Text:
        text = Text(
            f"{_glyph(task, now)} {terminal.one_line(task.name)}",
            style=_style(task.state),
            no_wrap=True,
            overflow="ellipsis",
        )
        text.append(f"  {task.elapsed(now)}", style="bright_black")
        if task.legs:
            text.append("  ").append_text(_leg_line(task))
        running = [step.name for step in task.steps.values() if step.state == "running"]
        text.append(f"  {', '.join(running)}" if running else "")
        text.append("  held" if task.held else "", style=_style("held"))
        text.append(f"  {task.reason}" if task.reason else "", style="bright_black")
        return text


def _fit(level: list[TaskProgress], width: int) -> list[list[TaskProgress]]:
    """Split the tasks of one graph level into rows of panels, according to the terminal's width."""
    count = max(1, width // _PANEL_WIDTH_MIN)
    return [level[start : start + count] for start in range(0, len(level), count)]


def _most_urgent(tasks: list[TaskProgress], *, count: int) -> list[TaskProgress]:
    """Choose `count` tasks by `_URGENCY`, and return them in their original order."""
    by_urgency = sorted(range(len(tasks)), key=lambda index: _URGENCY.get(tasks[index].state, _LEAST_URGENT))
    return [tasks[index] for index in sorted(by_urgency[:count])]


def _visible_rows(task: TaskProgress) -> list[Row]:
    """Return the rows of steps to show for a task in the live terminal view.

    A long list is reduced to the rows around the current step. A task whose result was reused from an earlier run has
    no rows.
    """
    rows = [] if task.is_reused else list(task.rows)
    if len(rows) <= _STEPS_SHOWN:
        return rows
    states = {index: task.steps[row.step].state for index, row in enumerate(rows) if row.step}
    current = [index for index, state in states.items() if state in _CURRENT]
    begun = [index for index, state in states.items() if state != "pending"]
    focus = current[0] if current else max(begun, default=0)
    # Show three rows before the focus, and keep two lines for the counts of hidden rows.
    window = _STEPS_SHOWN - 2
    last_start = len(rows) - window
    start = max(0, min(focus - 3, last_start))
    end = start + window
    above = [Row(0, f"… {start} above")] if start else []
    below = [Row(0, f"… {len(rows) - end} below")] if end < len(rows) else []
    return [*above, *rows[start:end], *below]


def _leg_line(task: TaskProgress) -> Text:
    """Summarize a matrix or a call in one line, such as "487 of 500 jobs, 3 failed, 10 running"."""
    counts = task.leg_counts
    finished = sum(count for state, count in counts.items() if state in FINISHED_STATES)
    noun = "tasks" if task.is_call else "jobs"
    text = Text(f"{finished} of {len(task.legs)} {noun}", no_wrap=True, overflow="ellipsis")
    for state in ("failed", "lost", "cancelled", "running", "queued"):
        if count := counts.get(state):
            text.append(f", {count} {state}", style=_style(state))
    return text.append(_reused(task.legs.values()))


def _reused(tasks: Iterable[TaskProgress]) -> str:
    """Format the number of reused tasks. A matrix task counts only if all its jobs were reused."""
    count = 0
    for task in tasks:
        jobs = task.legs.values() or [task]
        if all(job.is_reused for job in jobs):
            count += 1
    return f", {count} reused" if count else ""


def _notable_legs(task: TaskProgress) -> list[TaskProgress]:
    """Return the legs that get their own line in a panel.

    Failed legs come first. A call also lists its running tasks, and the waiting ones that have a reason to show.
    """
    legs = [one for one in task.legs.values() if one.state in {"failed", "lost"}]
    if task.is_call:
        legs += [one for one in task.legs.values() if one.state == "running"]
        legs += [one for one in task.legs.values() if one.state in {"pending", "queued"} and one.reason]
    return legs[:_LEGS_SHOWN]


def _height(task: TaskProgress) -> int:
    """Return the number of lines inside a task's panel."""
    # A task with legs has one summary line above them.
    shown = (1 + len(_notable_legs(task))) if task.legs else len(_visible_rows(task))
    return shown + 1 if _has_reason_to_show(task) else shown


def _glyph(work: ProgressItem, now: datetime) -> str:
    if work.state == "running":
        return _SPINNER[int(now.timestamp() * _REFRESH_PER_S) % len(_SPINNER)]
    return _GLYPHS.get(work.state, "·")


def _style(state: str) -> str:
    return STATE_COLOURS.get(state, "")


def _has_reason_to_show(task: TaskProgress) -> bool:
    """Return whether the live view should show the text that explains a task's state.

    For a running task, the text is shown only if it describes what the attempt is waiting for before starting.
    """
    return bool(task.reason) and (task.state != "running" or task.is_waiting)
