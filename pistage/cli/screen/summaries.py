"""Formats the Markdown summaries of tasks for the terminal."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

from pistage.cli.screen import terminal

if TYPE_CHECKING:
    from pistage.api_types.summaries import StepSummary


def summary_lines(summaries: Iterable[StepSummary]) -> Iterator[str]:
    """Yield each summary under a title. A margin marks the lines that a step wrote."""
    for summary in summaries:
        origin = ", from an earlier run" if summary["is_reused"] else ""
        yield terminal.styled(f"  summary of {terminal.one_line(summary['task'])}{origin}", bold=True)
        yield from (f"    | {line}".rstrip() for line in terminal.clean(summary["markdown"]).strip("\n").splitlines())
        if summary["is_truncated"]:
            yield terminal.styled("    truncated: the limit is 64 KiB per task and 1 MiB per run", fg="yellow")
