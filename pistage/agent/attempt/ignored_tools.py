"""Tells a step's log and its run that an agent without containers has ignored the step's `tools`."""

from __future__ import annotations

from typing import Final

from pistage.agent.attempt.warnings import AttemptWarnings
from pistage.agent.journal.entries import JournalEntry
from pistage.core.plans.plan import Step
from pistage.core.plans.tools import tools_line
from pistage.core.values.nodes import shortened

_NOTE: Final = "tools-ignored:"  # journal key prefix, plus a step id: the first line of that step's log


def note_ignored_tools(entry: JournalEntry, step: Step) -> None:
    """Warn the run about a step that is about to start. The journal lets a restarted agent repeat the same log."""
    tools = shortened(tools_line(step.tools), 300)
    message = f"`{tools}` is ignored without containers, so the step uses the programs of this machine"
    AttemptWarnings(entry).add(message)
    entry.write(_NOTE + step.id, message)


def ignored_tools_line(entry: JournalEntry, step: Step) -> str:
    """Return the line that starts the log of a step whose tools were ignored, or ""."""
    message = entry.read(_NOTE + step.id) if step.tools else None
    return f"--- pistage: {message} ---" if message else ""
