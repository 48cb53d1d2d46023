"""Remarks: what people should know of an attempt beside its result, such as that a cache was not stored."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from pistage.agent.journal.entries import JournalEntry
from pistage.agent.logs.masking import Masks
from pistage.core import limits

_NOTE: Final = "remarks"  # journal key
_COUNT_MAX: Final = 20
_NAMES_MAX: Final = 3


class Remarks:
    """The remarks on one attempt, each once. They survive this process."""

    def __init__(self, entry: JournalEntry) -> None:
        self._entry = entry
        self.masks = Masks(())  # set when the attempt begins; the journal has no secrets

    def add(self, text: str) -> None:
        """Add a sentence."""
        known = self.all()
        text = self.masks.in_text(text)[: limits.REASON_CHARS_MAX]
        if text not in known and len(known) < _COUNT_MAX:
            self._entry.write(_NOTE, [*known, text])

    def all(self) -> tuple[str, ...]:
        """All of them, in order."""
        return tuple(self._entry.read(_NOTE) or ())

    def of_run(self) -> tuple[str, ...]:
        """The same for who looks at the run and its other tasks."""
        return tuple(f"{self._entry.assign.task.name}: {text}"[: limits.REASON_CHARS_MAX] for text in self.all())


def some_of(names: Sequence[str]) -> str:
    """The first of several names, and how many more there are."""
    more = len(names) - _NAMES_MAX
    return ", ".join(names[:_NAMES_MAX]) + (f" and {more} more" if more > 0 else "")
