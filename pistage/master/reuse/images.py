"""Finds out whether the images of a result are still what their names stand for, on the agent that made it.

Agents pull only what they lack, so no registry knows what a task would run in. That one agent does, for one message.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Sequence
from contextlib import suppress
from sqlite3 import Row
from typing import Final

from pistage import wire
from pistage.core import codec
from pistage.core.model import AgentInfo, Feature
from pistage.master.agents.sessions import Sessions

_ANSWER_S: Final = 5.0
_POLL_S: Final = 0.02
#: How long after an election an agent may take to connect; the agent of a personal master starts with it.
_CONNECT_S, _OWN_CONNECT_S = 3.0, 15.0


class ImageCheck:
    """For one round of decisions. If the agent is away, images count by name, unless the master `is_personal`."""

    def __init__(self, sessions: Sessions, *, is_personal: bool) -> None:
        self._sessions, self._is_personal = sessions, is_personal
        self._answers: dict[tuple[str, Sequence[str]], wire.ImageIds | None] = {}

    async def change_since(self, source: Row, names: Sequence[str]) -> str:
        """What has or may have changed since the attempt `source`, for people; "" if nothing."""
        agent_id = source["agent_id"]
        if not names or not (await self._can_be_asked(source) or self._is_personal):
            return ""
        if (agent_id, names) not in self._answers:
            self._answers[agent_id, names] = await self._ask(agent_id, names)
        if (answer := self._answers[agent_id, names]) is None or answer.ids is None:
            return "its agent has not told whether the images have changed"
        if answer.runtime != source["runtime"]:
            return f"the runtime has changed from {source['runtime']} to {answer.runtime}"
        for name, old in json.loads(source["images"]).items():
            if name not in answer.ids and "@" not in name:  # the evicted image may have been a newer one
                return f"the image {name} was removed from its agent, and may have changed"
            if answer.ids.get(name, old) != old:
                return f"the image {name} has changed"
        return ""

    async def _can_be_asked(self, source: Row) -> bool:
        if source["info"] is None or Feature.REUSE not in codec.from_json(AgentInfo, source["info"]).features:
            return False
        until = self._sessions.opened_at + (_OWN_CONNECT_S if self._is_personal else _CONNECT_S)
        while not self._sessions.takes_work(source["agent_id"]) and time.monotonic() < until:  # noqa: ASYNC110 - no event tells
            await asyncio.sleep(_POLL_S)
        return self._sessions.is_connected(source["agent_id"])  # one that takes no work gives no answer: a miss

    async def _ask(self, agent_id: str, names: Sequence[str]) -> wire.ImageIds | None:
        with suppress(TimeoutError):
            async with asyncio.timeout(_ANSWER_S):
                return await self._sessions.ask(agent_id, wire.AskImages(question=wire.new_id(), names=tuple(names)))
        return None
