"""The marker on a run in which a user opened a debug shell.

Such a run may contain changes that come from neither its pipeline file nor its commit.
"""

from __future__ import annotations

from pistage.core import codec
from pistage.value import Frozen


class DebugMark(Frozen):
    """A marker on a run in which users opened a debug shell, and which they may therefore have modified.

    `by` lists the users. `at`, `run` and `task` describe the first shell; `run` is a run title, such as CI#12.
    `is_of_cause` means that the marker was inherited from an upstream run, so retrying does not remove it.
    """

    by: tuple[str, ...]
    at: int
    run: str
    task: str
    is_of_cause: bool = False

    @property
    def text(self) -> str:
        """Return a sentence that names the users who opened a debug shell, such as "ann had a shell in CI#12".

        The state machine stores this sentence, so its wording must not change.
        """
        return f"{', '.join(self.by)} had a shell in {self.run}"


def mark_in(column: str | None) -> DebugMark | None:
    """Decode a run's `debugged` column, which records who opened a debug shell in the run. Return None if no user
    did.
    """
    mark: DebugMark | None = None if column is None else codec.from_json(DebugMark, column)
    return mark
