"""Formats the failure of a task for `pistage why`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final

from pistage.cli.arguments.suggested_commands import for_this_shell
from pistage.cli.screen import terminal
from pistage.cli.screen.problems import problem_lines

if TYPE_CHECKING:
    from pistage.api_types.explanations import DefaultBranchResult

_ON_DEFAULT_BRANCH: Final = {
    "flaky": "is flaky on {branch} ({run})",
    "failing": "also failed in {run} on {branch}",
    "not_failing": "did not fail in {run} on {branch}",
    "unknown": "has no conclusive result on {branch}",
}


def failure_lines(failure: Any) -> Iterator[str]:
    """Yield the problems, log lines and commands of a `TaskFailure` with its `log`. The lines are safe to print."""
    for problem in failure["problems"]:
        yield from problem_lines({"items": [problem]})
        if "default_branch" in problem:
            yield f"  {_on_default_branch(problem['default_branch'])}"
    yield from problem_lines({"items": [], "omitted": failure["omitted"]})  # only the note on omitted problems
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
