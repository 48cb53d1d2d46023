"""Formats diagnostics ("findings") about a pipeline file as `file:line:column: severity: message (hint)`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from pistage.cli.arguments.suggested_commands import with_project
from pistage.cli.screen import terminal
lazy from pistage.core.repositories.commits import DIRECTORY

if TYPE_CHECKING:
    from pistage.errors import PistageError

Finding = Mapping[str, Any]


def of(error: PistageError) -> list[Finding]:
    """Return the diagnostics attached to an error about a pipeline file."""
    found = error.details.get("findings")
    return plain(found) if isinstance(found, list | tuple) else []


def plain(found: Sequence[Any]) -> list[Finding]:
    """Convert diagnostics from `core.definition` or from the API into plain mappings."""
    return [item if isinstance(item, Mapping) else _mapping(item) for item in found]


def line(finding: Finding, file: str = "") -> str:
    """Format a diagnostic as one line, omitting the parts that are unknown."""
    action = finding.get("action")
    if not action:
        origin = str(file or "definition")
    elif str(action).startswith(f"{DIRECTORY}/"):  # a called file
        origin = str(action)
    else:
        origin = f"action {action}"
    numbers = [str(finding[key]) for key in ("line", "column") if finding.get(key)]
    where = ":".join([origin, *numbers])
    path = f" {finding['path']}:" if finding.get("path") else ""
    hint = f" ({with_project(finding['hint'])})" if finding.get("hint") else ""
    severity = finding.get("severity", "error")
    return terminal.one_line(f"{where}: {severity}:{path} {finding.get('message', '')}{hint}")


def warning_lines(run: Mapping[str, Any]) -> list[str]:
    """Format the errors and warnings of the pipeline file that are stored with a run, one per line.

    Each line starts with the pipeline file's path in its repository, or with the run's name if the file was submitted
    directly.
    """
    file = (run.get("git") or {}).get("file") or run["name"]
    errors = [terminal.styled(f"  {line(finding, file)}", fg="red") for finding in run.get("errors") or []]
    return errors + [terminal.styled(f"  {line(finding, file)}", fg="yellow") for finding in run.get("warnings") or []]


def has_error(found: Sequence[Finding]) -> bool:
    return any(str(finding.get("severity")) == "error" for finding in found)


def verdict(found: Sequence[Finding], file: str) -> str:
    """Format the summary line that follows the diagnostics of a rejected pipeline."""
    count = sum(str(finding.get("severity")) == "error" for finding in found)
    what = "the pipeline from stdin" if file == "-" else (file or "the pipeline")
    return f"{what} was refused: {count} error{'s' if count > 1 else ''}"


def _mapping(found: Any) -> Finding:
    plain: Finding = found.to_plain()
    return plain
