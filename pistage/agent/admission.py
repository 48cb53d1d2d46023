"""Task admission: the agent rejects new tasks while it is shutting down or unable to run them.

The reason is reported to the masters, so that they stop assigning tasks to it. Otherwise an agent that rejects every
assignment would always appear idle and attract every task.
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
    """Tracks whether the agent accepts new tasks.

    Tasks are rejected while the runtime, the disk or the write-ahead log has a problem. They are rejected permanently
    once `leave` has been called to shut the agent down.
    """

    def __init__(self) -> None:
        self.leaving = asyncio.Event()
        self._refusals: dict[str, str] = {}  # reason for each blocker: leaving, journal, runtime or disk
        self._reported_reason = ""  # the reason last reported in the current session
        self._changed = asyncio.Event()

    @property
    def refusal(self) -> str:
        """Return the most serious reason for rejecting assignments, or "" if they are accepted.

        A shutdown is the most serious. Next comes the oldest problem with the journal or the runtime, then the disk.
        """
        if "leaving" in self._refusals:
            return self._refusals["leaving"]
        for blocker, reason in self._refusals.items():  # the oldest comes first
            if blocker != "disk":
                return reason
        return self._refusals.get("disk", "")

    @property
    def finishes_gangs(self) -> bool:
        """Return whether the agent accepts further tasks of runs that already have volumes on this machine.

        Such tasks are accepted even when disk space is low. Any other reason for rejecting tasks applies to them too.
        """
        return self._refusals.keys() <= {"disk"}

    @property
    def is_closed(self) -> bool:
        """Return whether new assignments are rejected."""
        return bool(self._refusals)

    @property
    def is_suspended(self) -> bool:
        """Return whether the agent is rejecting new tasks because it cannot write to its write-ahead log."""
        return "journal" in self._refusals

    def leave(self) -> None:
        """Reject new tasks permanently, because the agent is shutting down."""
        self.leaving.set()
        self._close("leaving", STOPPING)

    def suspend(self, reason: str) -> None:
        """Reject new tasks because the agent cannot write to its write-ahead log.

        Once the log is writable again, call `resume_with` to accept new tasks.
        """
        self._log_refusal(reason)
        self._close("journal", reason)

    async def resume_with(self, journal: Journal) -> None:
        """Wait until the agent can write to its write-ahead log again, then stop rejecting new tasks for that
        reason.
        """
        while True:
            await asyncio.sleep(_RETRY_S)
            with suppress(JournalError):
                await journal.probe()
                break
        self._reopen("journal")

    def note_trouble(self, trouble: str, *, of: str = "runtime") -> None:
        """Reject new tasks because of a problem with the runtime or the disk. An empty `trouble` clears the problem.

        `of` names what has the problem: "runtime" or "disk". Each keeps its first problem until that is cleared, and
        ignores later ones. The exception is the placeholder `STARTING`, which a real problem replaces.
        """
        if not trouble:
            self._reopen(of)
        elif self._refusals.get(of) in {None, STARTING}:
            self._log_refusal(trouble)
            self._close(of, trouble)

    def refusal_for_hello(self) -> str:
        """Return why the agent currently rejects new tasks, or "" if it accepts them.

        The result goes into the first message of a new connection to a master. This call marks the reason as reported,
        so that the reason is not sent a second time.
        """
        self._reported_reason = self.refusal
        return self._reported_reason

    async def announce(self, send: Send) -> None:
        """Notify the master whenever the agent starts rejecting new tasks, or the reason for that changes.

        A reason that was already sent when connecting is not repeated.

        Return once the agent accepts tasks again. Returning closes the connection to the master, so the agent
        reconnects and registers as available.
        """
        while not self._has_reopened_since_report():
            if self.refusal != self._reported_reason:
                self._reported_reason = self.refusal
                await send(Leaving(reason=self._reported_reason))
            else:
                self._changed.clear()
                await self._changed.wait()

    def _has_reopened_since_report(self) -> bool:
        """Return whether the agent accepts tasks, although the master was last told that it rejects them."""
        return not self.is_closed and bool(self._reported_reason)

    def _close(self, blocker: str, reason: str) -> None:
        self._refusals[blocker] = reason
        self._changed.set()

    def _reopen(self, blocker: str) -> None:
        if self._refusals.pop(blocker, None):
            self._changed.set()  # the remaining reason may allow the masters to send some tasks
            if not self._refusals:
                log.info("accepting new tasks again")

    @staticmethod
    def _log_refusal(reason: str) -> None:
        log.error("not accepting new tasks: %s", reason)
