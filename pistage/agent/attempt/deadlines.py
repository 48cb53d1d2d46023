"""Computes how long an attempt may still wait for capacity (`queue_timeout`) and run (`timeout`).

Both limits count from times in the journal, so a restart of the agent does not extend them.
"""

from __future__ import annotations

import asyncio

from pistage.agent.attempt.holds import AttemptHolds
from pistage.agent.journal.entries import JournalEntry
from pistage.core.attempt_events import Accepted
from pistage.wire import now_ms

_PLACED = "placed"  # journal key: when the wait for capacity ended, if the attempt had to wait


class AttemptDeadlines:
    """The time limits of one attempt. `holds` knows how long its steps were paused for debugging."""

    def __init__(self, entry: JournalEntry, holds: AttemptHolds) -> None:
        self._entry = entry
        self._task = entry.assign.task
        self._holds = holds

    def accepted_at(self) -> int:
        """Return when the agent accepted the attempt, in milliseconds UTC, or the current time if it has not yet."""
        return next((event.at for event in self._entry.events if isinstance(event, Accepted)), now_ms())

    def end_of_capacity_wait(self) -> float | None:
        """Return when the wait for capacity must end, in event loop time, or None if the wait has no limit."""
        queue_timeout_s = self._task.queue_timeout_s
        if queue_timeout_s is None:
            return None
        has_wait_ended_earlier = self._entry.read(_PLACED) is not None
        if has_wait_ended_earlier:
            return None
        loop_time = asyncio.get_running_loop().time()
        waited_s = (now_ms() - self.accepted_at()) / 1000
        return loop_time + queue_timeout_s - waited_s

    def restart_timeout(self) -> None:
        """Let the task's timeout count from now. Call this when a wait for capacity ends."""
        self._entry.write(_PLACED, now_ms())

    def time_left_s(self) -> float:
        """Return the time until the task's timeout. Pauses for debugging do not count against it."""
        began_ms = self._entry.read(_PLACED) or self.accepted_at()
        allowed_s = self._task.timeout_s + self._holds.held_s()
        elapsed_s = now_ms() / 1000 - began_ms / 1000
        return max(0.0, allowed_s - elapsed_s)
