"""Warnings about an attempt ("remarks" in released names), for example that a cache could not be stored."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from pistage.agent.journal.entries import JournalEntry
from pistage.agent.logs.masking import Masks
from pistage.core import limits

_NOTE: Final = "remarks"  # journal key
_COUNT_MAX: Final = 20
_NAMES_MAX: Final = 3


class AttemptWarnings:
    """The deduplicated warnings of one attempt. They are stored in the journal, so they survive an agent restart."""

    def __init__(self, entry: JournalEntry) -> None:
        self._entry = entry
        self.masks = Masks(())  # set when the attempt starts; the journal must not contain secrets

    def add(self, text: str) -> None:
        """Add a warning about the attempt, with secrets masked.

        The warning is ignored if it is a duplicate, or if the attempt already has the maximum number of warnings.
        """
        known = self.all()
        text = self.masks.in_text(text)[: limits.REASON_CHARS_MAX]
        if text not in known and len(known) < _COUNT_MAX:
            self._entry.write(_NOTE, [*known, text])

    def all(self) -> tuple[str, ...]:
        """Return all warnings in the order in which they were added."""
        return tuple(self._entry.read(_NOTE) or ())

    def of_run(self) -> tuple[str, ...]:
        """Return all warnings prefixed with the task's name, for display on the run."""
        return tuple(f"{self._entry.assign.task.name}: {text}"[: limits.REASON_CHARS_MAX] for text in self.all())


def abbreviate_names(names: Sequence[str]) -> str:
    """Join the first few names for a message, followed by the number of remaining ones."""
    more = len(names) - _NAMES_MAX
    return ", ".join(names[:_NAMES_MAX]) + (f" and {more} more" if more > 0 else "")
