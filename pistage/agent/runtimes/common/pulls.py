"""Progress reporting for image pulls.

Several attempts may wait for the same image, so each pull has one shared `PullProgress`. Each attempt has its own
`AttemptPulls`, which turns the pulls that it waits for into two kinds of messages:

- A status line while it waits, such as "pulling an image (no data yet): python:3.12".
- *Notes*, which are displayed with the next step that starts, such as the size and duration of a finished pull.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractContextManager, asynccontextmanager, nullcontext
from typing import Final

from pistage.background import running
from pistage.core.phases import Phase
from pistage.core.values.sizes import size_text

_FIRST_REPORT_S: Final = 1.0
#: The interval between progress reports grows by this factor, up to this maximum, because each report becomes an entry
#: in the Raft log.
_REPORT_INTERVAL_GROWTH = 1.5
_REPORT_MAX_S = 20.0


class PullProgress:
    """The progress of one image pull, shared by all attempts that wait for the image."""

    def __init__(self) -> None:
        self.has_begun = False
        self.is_from_registry = False
        self.waiters = 0  # the number of open `waiting_for` blocks
        self.sizes: dict[str, int] = {}  # size of each layer to download; 0 until the engine reports it
        self.received: dict[str, int] = {}  # bytes so far, by layer

    def begin(self, *, is_from_registry: bool = True) -> None:
        """Reset the progress at the start of a pull, since an earlier try may have failed."""
        self.has_begun = True
        self.is_from_registry = is_from_registry
        self.sizes = {}
        self.received = {}

    def __str__(self) -> str:
        if not self.sizes:
            return "no data yet"
        received = size_text(sum(self.received.values()))
        is_total_known = all(self.sizes.values())
        if is_total_known:
            return f"{received} of {size_text(sum(self.sizes.values()))}"
        complete_layers = sum(0 < size <= self.received.get(layer, 0) for layer, size in self.sizes.items())
        return f"{received}, {complete_layers} of {len(self.sizes)} layers"


class AttemptPulls:
    """Tracks the image pulls of one attempt, and reports their progress and results.

    The reports go to optional callbacks, which the caller sets as attributes:

    - `tell` periodically receives a progress message, and "" when pulling ends.
    - `remark` receives warnings to display with the run.
    - `record` receives a resolved image's name, its digest, and whether all jobs of a matrix must use the same image.
      It returns the digest that the attempt must use.
    - `time_pull_or_start` measures a block as a phase: the wait for an image, or the start of a container from it.
    """

    def __init__(self) -> None:
        self.tell: Callable[[str], Awaitable[None]] | None = None
        self.remark: Callable[[str], None] = lambda _: None
        self.record: Callable[[str, str, bool], Awaitable[str]] = _keep_digest
        self.time_pull_or_start: Callable[[Phase], AbstractContextManager[object]] = nullcontext
        self._awaited_pulls: list[tuple[str, PullProgress]] = []
        self._outage_by_image: dict[str, str] = {}  # why the attempt waits for the registry of an image
        # Messages for the user that `take_notes` has not returned yet. The keys only prevent duplicates: the summary of
        # a pull has the image's name as its key, and every other message is its own key.
        self._notes: dict[str, str] = {}

    @property
    def sentence(self) -> str:
        """Describe a wait for a registry or the pulls in progress, or return "".

        Image names come last, since narrow screens truncate the line.
        """
        if self._outage_by_image:
            return next(iter(self._outage_by_image.values()))
        pulls = {name: progress for name, progress in self._awaited_pulls if progress.has_begun}
        if not pulls:
            return ""
        what = "an image" if len(pulls) == 1 else f"{len(pulls)} images"
        amounts = "; ".join(str(progress) for progress in pulls.values())
        names = ", ".join(pulls)
        return f"pulling {what} ({amounts}): {names}"

    async def report_outage(self, name: str, sentence: str) -> None:
        """Report why the attempt waits for the registry of the image `name`. An empty `sentence` ends the wait."""
        if sentence:
            self._outage_by_image[name] = sentence
        else:
            self._outage_by_image.pop(name, None)
        if self.tell is not None:
            await self.tell(self.sentence)

    def add_note(self, note: str) -> None:
        """Queue a message about an image, to be displayed with the next step that starts."""
        self._notes[note] = note

    def take_notes(self) -> list[str]:
        """Return and clear the pending messages for the user about image pulls and the digests that were chosen."""
        notes = list(self._notes.values())
        self._notes = {}
        return notes

    @asynccontextmanager
    async def waiting_for(self, name: str, progress: PullProgress) -> AsyncIterator[None]:
        """Report the progress of pulling the image `name`, for the duration of the `async with` block.

        Every operation that may pull the image must run inside such a block.
        """
        began_s = time.monotonic()
        if progress.waiters == 0:
            progress.has_begun = False  # an earlier pull may have left it set
        progress.waiters += 1
        self._awaited_pulls.append((name, progress))
        try:
            async with running(self._report_periodically()):
                yield
        finally:
            progress.waiters -= 1
            self._awaited_pulls.remove((name, progress))
            if self.tell is not None and progress.has_begun:
                await self.tell(self.sentence)
        if progress.has_begun and progress.is_from_registry:
            amount = size_text(sum(progress.received.values()))
            self._notes.setdefault(name, f"pull of image {name}: {amount}, {time.monotonic() - began_s:.1f} s")

    async def _report_periodically(self) -> None:
        wait_s = _FIRST_REPORT_S
        while self.tell is not None:
            await asyncio.sleep(wait_s)
            await self.tell(self.sentence)
            wait_s = min(_REPORT_INTERVAL_GROWTH * wait_s, _REPORT_MAX_S)


async def _keep_digest(name: str, digest: str, is_shared: bool) -> str:
    """The default of `AttemptPulls.record`: store nothing, and let the attempt use the digest that it found."""
    return digest
