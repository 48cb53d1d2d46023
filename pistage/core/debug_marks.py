"""The mark of a run that somebody had a shell in: it may hold what neither its definition nor its commit says."""

from __future__ import annotations

from pistage.core import codec
from pistage.value import Frozen


class DebugMark(Frozen):
    """Who had a shell, and when and where the first one was. `run` is a title, such as CI#12.

    `is_of_cause`: its run comes after one with the mark, so no retry is rid of it.
    """

    by: tuple[str, ...]
    at: int
    run: str
    task: str
    is_of_cause: bool = False

    @property
    def text(self) -> str:
        """In words."""
        return f"{', '.join(self.by)} had a shell in {self.run}"


def mark_in(column: str | None) -> DebugMark | None:
    """The mark in the column `debugged` of a run."""
    mark: DebugMark | None = None if column is None else codec.from_json(DebugMark, column)
    return mark
