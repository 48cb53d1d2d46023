"""Selects the relevant log lines of a failed task, and formats its failure for `pistage why`."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final

from pistage.cli.arguments.suggested_commands import for_this_shell
from pistage.cli.screen import terminal
from pistage.cli.screen.problems import problem_lines
from pistage.core.values.text import truncate_end

if TYPE_CHECKING:
    from pistage.api_types.explanations import DefaultBranchResult

_LAST_LINES: Final = 15
_ERROR_LINES: Final = 5
_LINE_CHARS_MAX: Final = 300
_GAP: Final = "…"
_ERROR: Final = re.compile(r"(?i)(?:error|exception|\bfatal|\bpanic|\bfailed)\b(?!\.\w)|\bERR!")
#: Group markers, and workflow commands, of which the annotations are listed as problems.
_MARKER: Final = re.compile(r"::(?:group|endgroup|error|warning|notice|add-mask)\b.*::|section_(?:start|end):\d+:")
_ON_DEFAULT_BRANCH: Final = {
    "flaky": "is flaky on {branch} ({run})",
    "failing": "also failed in {run} on {branch}",
    "not_failing": "did not fail in {run} on {branch}",
    "unknown": "has no conclusive result on {branch}",
}


def relevant_lines(log: Iterable[str]) -> list[str]:
    """Return the last lines of a log as plain text, preceded by the first earlier lines that look like errors.

    Blank lines and markers are dropped, and a redrawn line keeps its final text. "…" stands for other omitted lines.
    """
    final = (terminal.clean(line).rstrip().rpartition("\n")[2] for line in log)
    lines = [truncate_end(line, _LINE_CHARS_MAX) for line in final if line and not _MARKER.match(line.lstrip())]
    start = max(0, len(lines) - _LAST_LINES)
    errors = [at for at in range(start) if _ERROR.search(lines[at])][:_ERROR_LINES]
    chosen, previous = [], -1
    for at in (*errors, *range(start, len(lines))):
        chosen += [lines[at]] if at == previous + 1 else [_GAP, lines[at]]
        previous = at
    return chosen


def failure_lines(failure: Any) -> Iterator[str]:
    """Yield the problems, log lines and commands of a `TaskFailure` with its `log`. The lines are safe to print."""
    for problem in failure["problems"]:
        yield from problem_lines({"items": [problem]})
        if "default_branch" in problem:
            yield f"  {_on_default_branch(problem['default_branch'])}"
    yield from problem_lines({"items": [], "omitted": failure["omitted"]})
    step = f" of step {failure['step']}" if failure["step"] else ""
    yield from _section(f"log{step}:", [f"| {line}" for line in failure["log"]])
    if failure["log_error"]:
        yield f"the log{step} is not available: {terminal.one_line(failure['log_error'])}"
    yield from _section("reproduce it locally:", [for_this_shell(line) for line in failure["reproduce"]])


def _on_default_branch(result: DefaultBranchResult) -> str:
    return terminal.one_line(_ON_DEFAULT_BRANCH.get(result["state"], "{state}").format_map(result))


def _section(title: str, lines: Sequence[str]) -> Iterator[str]:
    if lines:
        yield title
        yield from ("  " + terminal.clean(line).replace("\n", " ") for line in lines)
