"""What an attempt of a task with `reuse` has really run with, so that no result is stored under another key."""

from __future__ import annotations

from typing import Final

from pistage.agent.attempt import checkout
from pistage.agent.journal.entries import JournalEntry
from pistage.agent.runtimes.common.contract import Runtime
from pistage.agent.runtimes.common.image_ids import fetch_image_ids
from pistage.core.plans.reuse import ObservedInputs

_IMAGES: Final = "image-ids"  # journal key: those before the first step
_FAILED_TRY: Final = "failed-try"  # journal key: a step has failed and was retried in its container


def note_failed_try(entry: JournalEntry) -> None:
    """Record that a step is retried. Even if the attempt then passes, it proves nothing for `reuse`."""
    if entry.assign.task.reuse is not None:
        entry.write(_FAILED_TRY, True)


class InputObserver:
    """Does nothing unless the task has `reuse`."""

    def __init__(self, entry: JournalEntry, runtime: Runtime) -> None:
        self._entry, self._runtime, self._task = entry, runtime, entry.assign.task

    async def begin(self) -> None:
        """Call it before the first step."""
        if self._task.reuse is not None and (ids := await fetch_image_ids(self._runtime, self._task.images)):
            self._entry.write(_IMAGES, ids)

    async def end(self) -> ObservedInputs | None:
        """The inputs of an attempt that has succeeded; None if a name has stood for two images meanwhile."""
        if self._entry.read(_FAILED_TRY):
            return None
        if self._task.reuse is None or (ids := await fetch_image_ids(self._runtime, self._task.images)) is None:
            return None
        is_steady = dict(self._entry.read(_IMAGES) or {}).items() <= ids.items()
        return ObservedInputs(files=checkout.inputs_digest_in(self._entry), images=ids) if is_steady else None
