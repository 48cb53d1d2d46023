"""Admission control: the agent takes no work while it is leaving, or could not do any.

The masters are told why. An agent that accepted work only to reject it would always look idle and attract every task.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress

from pistage.agent.journal.entries import Journal, JournalError
from pistage.agent.session.connection import Send
from pistage.wire import STARTING, STOPPING, Leaving

log = logging.getLogger(__name__)

_RETRY_S = 5.0


class Admission:
    """Whether this agent takes work: not while anything is in the way, and never again after `leave`."""

    def __init__(self) -> None:
        self.leaving = asyncio.Event()
        self._refusals: dict[str, str] = {}  # reasons, by what is in the way
        self._told = ""  # the refusal that the master of the newest session knows
        self._changed = asyncio.Event()

    @property
    def refusal(self) -> str:
        """Why assignments are refused; "" while they are taken."""
        gravest = min(self._refusals, key=lambda what: (what != "leaving", what == "disk"), default="")
        return self._refusals.get(gravest, "")

    @property
    def finishes_gangs(self) -> bool:
        """Whether tasks are taken of runs whose volumes are here."""
        return self._refusals.keys() <= {"disk"}

    @property
    def is_closed(self) -> bool:
        """Whether assignments are refused."""
        return bool(self._refusals)

    @property
    def is_suspended(self) -> bool:
        """Whether the journal could not be written, and `resume_with` has not returned yet."""
        return "journal" in self._refusals

    def leave(self) -> None:
        """Refuse work from now on, for good."""
        self.leaving.set()
        self._close("leaving", STOPPING)

    def suspend(self, reason: str) -> None:
        """Refuse work until `resume_with` returns."""
        self._say_closed(reason)
        self._close("journal", reason)

    async def resume_with(self, journal: Journal) -> None:
        """Retry until the journal can be written, then take work again."""
        while True:
            await asyncio.sleep(_RETRY_S)
            with suppress(JournalError):
                await journal.probe()
                break
        self._reopen("journal")

    def note_trouble(self, trouble: str, *, of: str = "runtime") -> None:
        """Refuse work while the runtime, or the disk, has a `trouble`; "" ends it."""
        if not trouble:
            self._reopen(of)
        elif self._refusals.get(of) in {None, STARTING}:
            self._say_closed(trouble)
            self._close(of, trouble)

    def refusal_for_hello(self) -> str:
        """The refusal, which the master is told by the hello of a new session."""
        self._told = self.refusal
        return self._told

    async def announce(self, send: Send) -> None:
        """Tell the master why work is refused, if the hello did not.

        Returns when work is taken again, perhaps since the hello: the session ends, for a new one.
        """
        while self.is_closed or not self._told:
            if self.refusal != self._told:
                self._told = self.refusal
                await send(Leaving(reason=self._told))
            else:
                self._changed.clear()
                await self._changed.wait()

    def _close(self, what: str, reason: str) -> None:
        self._refusals[what] = reason
        self._changed.set()

    def _reopen(self, what: str) -> None:
        if self._refusals.pop(what, None):
            self._changed.set()  # what remains may let the masters send some tasks
            if not self._refusals:
                log.info("new work is taken again")

    @staticmethod
    def _say_closed(reason: str) -> None:
        log.error("no new work is taken: %s", reason)
