"""Acknowledges agent heartbeats, which renews their leases. Only a leader that has a quorum may do so.

A partitioned leader does not know that a new leader has been elected and has declared its agents lost. After a
heartbeat arrives, the leader therefore asks a quorum to confirm that it is still the leader, and only then acknowledges
the heartbeat. One confirmation serves all waiting heartbeats, and the leader asks at most ten times a second. Without a
confirmation there is no response, and the agent retries.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from typing import Final

from pistage.errors import PistageError
from pistage.master.consensus.replica import Replica

log = logging.getLogger(__name__)

CONFIRM_EVERY_S: Final = 0.1
#: Timeout for confirming leadership. By then, the agent has sent a newer heartbeat.
CONFIRM_WAIT_S: Final = 2.0

SendAnswer = Callable[[int], None]


class Heartbeats:
    """The latest unacknowledged heartbeat of each agent. Run `serve` while this master is the leader."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._waiting: dict[str, tuple[int, SendAnswer]] = {}
        self._heard = asyncio.Event()

    def heard(self, agent_id: str, number: int, answer: SendAnswer) -> None:
        """Queue an agent's heartbeat for acknowledgement.

        `answer` is called with the heartbeat's `number` once a quorum confirms that this master is still the leader,
        which may never happen.
        """
        self._waiting[agent_id] = (number, answer)
        self._heard.set()

    async def serve(self) -> None:
        """Acknowledge heartbeats until cancelled."""
        while True:
            await self._heard.wait()
            self._heard.clear()
            waiting, self._waiting = self._waiting, {}
            began = time.monotonic()
            if await self._is_confirmed():
                for number, answer in waiting.values():
                    answer(number)
            if not self._replica.is_alone:
                await asyncio.sleep(max(0.0, began + CONFIRM_EVERY_S - time.monotonic()))

    async def _is_confirmed(self) -> bool:
        term = self._replica.term
        was_leading = self._replica.is_leading
        try:
            async with asyncio.timeout(CONFIRM_WAIT_S):
                await self._replica.confirm_leadership()
        except (PistageError, TimeoutError) as error:
            log.info(
                "heartbeats not acknowledged: %s",
                str(error) or "a quorum did not confirm this master's leadership in time",
            )
            return False
        # The confirmation also succeeds on a follower, but only the leader itself may renew leases.
        return was_leading and self._replica.is_leading and self._replica.term == term
