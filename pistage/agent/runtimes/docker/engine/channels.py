"""Owns the channels to the supervisors in an engine's containers."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from weakref import WeakValueDictionary

from pistage.agent.runtimes.common.contract import ShellPipes
from pistage.agent.runtimes.docker.engine.errors import ChannelError
from pistage.agent.runtimes.supervisor.channel import SupervisorChannel


class OpenChannels:
    """Runs each channel until it ends with its container, or until `close`."""

    def __init__(self) -> None:
        self._running: dict[asyncio.Task[None], tuple[str, SupervisorChannel]] = {}
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    def find(self, container: str) -> SupervisorChannel | None:
        """Return a channel with a free slot to the container with this id."""
        return next((one for to, one in self._running.values() if to == container and one.has_free_slot), None)

    async def ensure(
        self,
        container: str,
        connect: Callable[[], Awaitable[ShellPipes]],
        is_paused: Callable[[], Awaitable[bool]] | None = None,
    ) -> SupervisorChannel:
        async with self._locks.setdefault(container, asyncio.Lock()):
            if (channel := self.find(container)) is None:
                channel = SupervisorChannel(await connect(), ChannelError)
                task = asyncio.create_task(channel.run(is_paused))  # noqa: TID251 - `close` ends it
                self._running[task] = container, channel
                task.add_done_callback(self._running.pop)
        return channel

    async def close(self) -> None:
        if cancelled := [task for task in self._running if task.cancel()]:
            await asyncio.wait(cancelled)
