"""Leader-only background loops for work that becomes due in the replicated state, such as starting runs.

The work is done at once, and retried if a proposal is rejected.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from pistage.background import wait_at_most
from pistage.core.machine import Outcome
from pistage.errors import Code, PistageError
from pistage.master.consensus.replica import Replica

log = logging.getLogger(__name__)

_CHECK_EVERY_S: Final = 5.0  # a fallback, since every relevant change also wakes the loop
_RETRY_S: Final = 0.5
_NO_SPACE_S: Final = 5.0


class DueWork:
    """A background loop for work that state changes make necessary, such as starting downstream runs.

    Run `serve` while this master is the leader.

    The callback `do` performs some or all of the pending work, and returns whether there was any. The callback `is_new`
    receives the outcome of each Raft command, and returns whether to wake the loop. `waiting` is the message to log if
    a rejected proposal delays the work.
    """

    def __init__(
        self, replica: Replica, do: Callable[[], Awaitable[bool]], *, is_new: Callable[[Outcome], bool], waiting: str
    ) -> None:
        self._do = do
        self._is_new = is_new
        self._waiting = waiting
        self._has_new = asyncio.Event()
        self.due_in_s: float | None = None  # `do` sets this if it knows when work will be due
        replica.on_applied(self._wake_if_new)

    def _wake_if_new(self, outcome: Outcome) -> None:
        if self._is_new(outcome):
            self._has_new.set()

    async def serve(self) -> None:
        """Call `do` repeatedly while there is pending work, and sleep while there is none. Runs until cancelled."""
        while True:
            self._has_new.clear()
            try:
                was_due = await self._do()
            except PistageError as refusal:
                await wait_after(refusal, self._waiting)
                continue
            if not was_due:
                await wait_at_most(self._has_new, min(self.due_in_s or _CHECK_EVERY_S, _CHECK_EVERY_S))


class DueWorkers[K]:
    """Runs background work in one asyncio task per key, such as a run or an environment, so that slow work for one key
    does not delay the others.

    Run `serve` while this master is the leader. The callback `due` lists the keys that have pending work. The callback
    `do` performs the work for one key, and returns whether to check again at once.
    """

    def __init__(
        self,
        replica: Replica,
        due: Callable[[], Awaitable[Sequence[K]]],
        do: Callable[[K], Awaitable[bool]],
        *,
        waiting: str,
        is_new: Callable[[Outcome], bool] = lambda outcome: outcome.has_due_tasks,
    ) -> None:
        self._due = due
        self._do = do
        self._waiting = waiting
        # Has an entry for each key with a running task. The value is true if more work may have become due since that
        # task last called `do`, so that it must call `do` again before it ends.
        self._needs_round: dict[K, bool] = {}
        self._start: Callable[[K], object] = lambda _: None
        self._work = DueWork(replica, self._start_due, is_new=is_new, waiting=waiting)

    async def serve(self) -> None:
        """Start an asyncio task for each key, such as a run or an environment, that has pending work.

        Runs until cancelled.
        """
        self._needs_round.clear()
        async with asyncio.TaskGroup() as group:
            self._start = lambda key: group.create_task(self._work_on(key))
            await self._work.serve()

    async def _start_due(self) -> bool:
        """Hand each due key to its task, starting one if necessary. Return False, so that `DueWork` then sleeps."""
        for key in await self._due():
            if key not in self._needs_round:
                self._start(key)
            self._needs_round[key] = True
        return False

    async def _work_on(self, key: K) -> None:
        while self._needs_round[key]:
            self._needs_round[key] = False
            try:
                is_more = await self._do(key)
            except PistageError as refusal:
                await wait_after(refusal, self._waiting)
                is_more = True
            self._needs_round[key] |= is_more
        del self._needs_round[key]


async def wait_after(refusal: PistageError, waiting: str) -> None:
    """Log that work is delayed by a rejected proposal, and sleep until a retry makes sense.

    Proposals are rejected when this master has lost leadership or its quorum, or has no disk space.
    """
    log.warning("%s: %s", waiting, refusal)
    await asyncio.sleep(_NO_SPACE_S if refusal.code is Code.STORAGE else _RETRY_S)
