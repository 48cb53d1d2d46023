"""What tells a run from others of its pipeline, in words. Print these texts by `terminal.one_line`."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping
from typing import Any

from pistage.cli.screen import terminal


def caption_of(run: Mapping[str, Any]) -> str:
    """The title of a run, else its scheduled time, parameters and schedule; "" if it has none of these."""
    by = run.get("started_by") or {}
    schedule = f"({by['name']})" if by.get("kind") == "schedule" and by["name"] != run["name"] else ""
    return run.get("title") or " ".join(filter(None, (_scheduled_time(run), _parameters(run), schedule)))


def caption_lines(run: Mapping[str, Any]) -> Iterator[str]:
    """The lines of `show`, ready to be printed."""
    for label, text in (("title", run.get("title")), ("for", _scheduled_time(run)), ("with", _parameters(run))):
        if text:
            yield f"  {label:<9}{terminal.one_line(text)}"


def _scheduled_time(run: Mapping[str, Any]) -> str:
    return str(run.get("scheduled_at") or "")


def _parameters(run: Mapping[str, Any]) -> str:
    pairs = [f"{name}={shlex.quote(value)}" for name, value in (run.get("parameters") or {}).items()]
    return " ".join(pairs) + (f" and {count} more" if (count := run.get("parameters_left_out")) else "")
