"""Answers the heartbeats of agents, which renews their leases; only a master that a majority follows may do so.

A leader that is cut off does not know that another master leads, and has given up its agents. So a heartbeat is
answered only after the group has confirmed, since it came, that this master still leads. One round of messages, at most
ten times a second, confirms this for all waiting heartbeats. Without it there is no answer, and the agent tries again.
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
#: After that, the agent has sent a newer heartbeat.
CONFIRM_WAIT_S: Final = 2.0

SendAnswer = Callable[[int], None]


class Heartbeats:
    """The heartbeats that wait for an answer, the newest of each agent. Run `serve` while this master leads."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._waiting: dict[str, tuple[int, SendAnswer]] = {}
        self._heard = asyncio.Event()

    def heard(self, agent_id: str, number: int, answer: SendAnswer) -> None:
        """Call `answer` with `number` once it is confirmed that this master leads. That may never happen."""
        self._waiting[agent_id] = (number, answer)
        self._heard.set()

    async def serve(self) -> None:
        """Answer heartbeats, until cancelled."""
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
        term, has_led = self._replica.term, self._replica.is_leading
        try:
            async with asyncio.timeout(CONFIRM_WAIT_S):
                await self._replica.confirm_leadership()
        except (PistageError, TimeoutError) as error:
            log.info(
                "heartbeats stay unanswered: %s", error or "the others did not confirm in time that this one leads"
            )
            return False
        # A follower can confirm a leader, too, but that is another master: only the leader itself may renew leases.
        return has_led and self._replica.is_leading and self._replica.term == term
