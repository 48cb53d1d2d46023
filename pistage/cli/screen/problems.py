"""Formats the problems of a run for the terminal, as `file:line: severity: message (task)`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from pistage.cli.screen import terminal

if TYPE_CHECKING:
    from pistage.api_types.problems import Problem, RunProblems

_SHOWN_MAX: Final = 10
_TEXT_WIDTH_MAX: Final = 200
_COLORS: Final = {"error": "red", "warning": "yellow"}


def problem_lines(problems: RunProblems) -> Iterator[str]:
    """Yield a line for each of the first problems, and one that counts the others. The lines are safe to print."""
    items = problems["items"]
    yield from map(_line, items[:_SHOWN_MAX])
    more = len(items[_SHOWN_MAX:]) + problems.get("omitted", 0)
    if more:
        yield f"and {more:,} more problem{'' if more == 1 else 's'}"


def _line(problem: Problem) -> str:
    # Editors and terminals recognize the prefix `file:line:`.
    place = ""
    if problem["file"]:
        place = f"{problem['file']}:{problem['line']}:" if problem["line"] else f"{problem['file']}:"
    kind = terminal.one_line("failed test:" if problem["test"] else f"{problem['severity']}:")
    color = _COLORS.get(problem["severity"])
    text = terminal.one_line(": ".join(filter(None, (problem["test"], problem["title"], problem["message"]))))
    parts = (
        terminal.one_line(place),
        terminal.styled(kind, fg=color) if color else kind,
        terminal.truncate_to_width(text, _TEXT_WIDTH_MAX),
        f"({terminal.one_line(problem['task'])})",
    )
    return " ".join(filter(None, parts))
