"""Tells the leader which images the names of a reused task stand for on this machine."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Final

from pistage.agent.runtimes.common.contract import ExecutionError, Runtime
from pistage.wire import AskImages, ImageIds

_WAITING_MAX: Final = 1_000  # further questions get no answer, and their tasks run


class ImageAnswers:
    """Answers in the order of the questions, while `pump` runs."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._asked: asyncio.Queue[AskImages] = asyncio.Queue(_WAITING_MAX)

    def take(self, asked: AskImages) -> None:
        """Note a question."""
        with suppress(asyncio.QueueFull):
            self._asked.put_nowait(asked)

    async def pump(self, send: Callable[[ImageIds], Awaitable[None]]) -> None:
        """Send answers, until cancelled."""
        while True:
            asked = await self._asked.get()
            ids = await fetch_image_ids(self._runtime, asked.names)
            await send(ImageIds(question=asked.question, runtime=self._runtime.name, ids=ids))


async def fetch_image_ids(runtime: Runtime, names: Iterable[str]) -> dict[str, str] | None:
    """By name, the ids of those images that the runtime has; None if it cannot be asked now."""
    try:
        return {name: found for name in names if (found := await runtime.image_id(name)) is not None}
    except ExecutionError:
        return None
