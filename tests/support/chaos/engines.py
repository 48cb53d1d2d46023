"""Docker engine faults: stops or kills and restarts an engine whose containers keep running (`--live-restore`)."""

from __future__ import annotations

import asyncio
import signal
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Final

from tests.support.chaos import output
from tests.support.chaos.faults import Scene
from tests.support.chaos.group import Shape
from tests.support.chaos.output import Harm
from tests.support.e2e.own_engine import OwnEngine

_AWAY_S: Final = 0.5
_BACK_S: Final = 1.0


class LiveEngine(OwnEngine):
    """A Docker engine whose containers keep running while it is down."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, "--live-restore")

    def shape(self) -> Shape:
        """Return the cluster layout of the log trials, with the Docker agent using this engine."""
        runtimes = dict(output.RUNTIMES)
        runtimes[output.DOCKER] = (*runtimes[output.DOCKER], "--engine", f"unix://{self.socket}")
        return replace(output.SHAPE, runtimes=runtimes)

    def harms(self) -> tuple[Harm, Harm]:
        """Return the engine faults. Logs may have gaps, because dockerd loses output that it has read but not
        written.
        """

        async def away(number: signal.Signals, seconds: float) -> None:
            """Restart the engine repeatedly, because the effect of one outage depends on its timing."""
            for _ in range(max(1, round(seconds / (_AWAY_S + _BACK_S)))):
                await asyncio.to_thread(self._end, number)
                await asyncio.sleep(_AWAY_S)
                await self.again()
                await asyncio.sleep(_BACK_S)

        async def restart(scene: Scene, seconds: float) -> None:
            await away(signal.SIGTERM, seconds)

        async def kill(scene: Scene, seconds: float) -> None:
            await away(signal.SIGKILL, seconds)

        return (
            Harm("the engine is restarted", restart, 6.0, costs="engine"),
            Harm("the engine is killed -9", kill, 6.0, costs="engine"),
        )


@asynccontextmanager
async def a_live_engine() -> AsyncIterator[LiveEngine]:
    """Start an engine with the test images, and remove it with all its data afterwards."""
    engine = LiveEngine(
        Path(tempfile.mkdtemp(prefix="pistage-e-"))
    )  # short, because a socket path has at most 108 characters
    try:
        await engine.start()
        yield engine
    finally:
        await engine.remove()
