"""Formats a run's caption: the title, scheduled time or parameters that distinguish it from the pipeline's other runs.

Captions contain untrusted text, so print them through `terminal.one_line`.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping
from typing import Any

from pistage.cli.screen import terminal


def caption_of(run: Mapping[str, Any]) -> str:
    """Return a short text that distinguishes a run from other runs of the same pipeline.

    The text is the run's title. Without a title, the text lists the run's scheduled time, parameters and schedule name.
    Return "" if the run has none of these.
    """
    starter = run.get("started_by") or {}
    has_named_schedule = starter.get("kind") == "schedule" and starter["name"] != run["name"]
    schedule = f"({starter['name']})" if has_named_schedule else ""
    return run.get("title") or " ".join(filter(None, (_scheduled_time(run), _parameters(run), schedule)))


def caption_lines(run: Mapping[str, Any]) -> Iterator[str]:
    """Yield the title, scheduled time and parameter lines of `pistage show`, safe to print."""
    for label, text in (("title", run.get("title")), ("for", _scheduled_time(run)), ("with", _parameters(run))):
        if text:
            yield f"  {label:<9}{terminal.one_line(text)}"


def _scheduled_time(run: Mapping[str, Any]) -> str:
    return str(run.get("scheduled_at") or "")


def _parameters(run: Mapping[str, Any]) -> str:
    pairs = [f"{name}={shlex.quote(value)}" for name, value in (run.get("parameters") or {}).items()]
    left_out = run.get("parameters_left_out")
    return " ".join(pairs) + (f" and {left_out} more" if left_out else "")
