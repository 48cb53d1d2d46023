"""Docker engine faults: stops or kills and restarts an engine whose containers keep running (`--live-restore`)."""

from __future__ import annotations

import asyncio
import os
import signal
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from pistage.agent.runtimes.docker.engine.errors import EngineError
from pistage.agent.runtimes.supervisor import PATH
from tests.support.agent.runtimes.contexts import client_of
from tests.support.chaos import log_faults
from tests.support.chaos.cluster import Shape
from tests.support.chaos.faults import Scene
from tests.support.chaos.log_faults import Harm
from tests.support.e2e.own_engine import OwnEngine

_AWAY_S: Final = 0.5
_BACK_S: Final = 1.0


class LiveEngine(OwnEngine):
    """A Docker engine whose containers keep running while it is down."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, "--live-restore")

    def shape(self) -> Shape:
        """Return the cluster layout of the log trials, with the Docker agent using this engine."""
        runtimes = dict(log_faults.RUNTIMES)
        runtimes[log_faults.DOCKER] = (*runtimes[log_faults.DOCKER], "--engine", f"unix://{self.socket}")
        return replace(log_faults.SHAPE, runtimes=runtimes)

    def channel_harm(self) -> Harm:
        """Return the fault that repeatedly kills the channels of this engine's containers. It allows no gaps."""

        async def kill(scene: Scene, seconds: float) -> None:
            killed = 0
            async with client_of(f"unix://{self.socket}") as client:
                for _ in range(max(1, round(seconds / _BACK_S))):
                    for container in await client.listed("containers", ["pistage.context"]):
                        with suppress(EngineError, ProcessLookupError):  # its step has ended
                            top = await client.json("GET", f"containers/{container['Id']}/top")
                            for row in (one for one in top["Processes"] or () if one[-1] == f"{PATH} channel"):
                                os.kill(int(row[top["Titles"].index("PID")]), signal.SIGKILL)
                                killed += 1
                    await asyncio.sleep(_BACK_S)
            (scene.say if killed else scene.fail)(f"{killed} channels were killed")

        return Harm("channels are killed -9", kill, 10.0)

    def harms(self) -> tuple[Harm, Harm]:
        """Return the engine faults. Logs may have gaps, because dockerd loses output that it has read but not
        written.

        If a container exits just as dockerd stops, Docker loses its exit code and reports 255, so Pistage must retry
        the task. A trial expects one attempt. Steps are therefore held until the engine is down for the last time.
        """

        async def away(number: signal.Signals, seconds: float) -> None:
            """Restart the engine repeatedly, because the effect of one outage depends on its timing."""
            outages = max(1, round(seconds / (_AWAY_S + _BACK_S)))
            roots = await self._container_roots()
            for outage in range(1, outages + 1):
                await asyncio.to_thread(self._end, number)
                if outage == outages:
                    _release_steps(roots)
                await asyncio.sleep(_AWAY_S)
                await self.again()
                await asyncio.sleep(_BACK_S)

        async def restart(scene: Scene, seconds: float) -> None:
            await away(signal.SIGTERM, seconds)

        async def kill(scene: Scene, seconds: float) -> None:
            await away(signal.SIGKILL, seconds)

        return (
            Harm("the engine is restarted", restart, 6.0, costs="engine", holds_steps=True),
            Harm("the engine is killed -9", kill, 6.0, costs="engine", holds_steps=True),
        )

    async def _container_roots(self) -> list[Path]:
        """Return the root directory of each running container, which stays reachable while the engine is down."""
        roots = []
        async with client_of(f"unix://{self.socket}") as client:
            for container in await client.listed("containers", ["pistage.context"]):
                inspected = await client.inspect(container["Id"])
                if inspected is not None and inspected["State"]["Running"]:
                    roots.append(Path(f"/proc/{inspected['State']['Pid']}/root"))
        return roots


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


def _release_steps(roots: list[Path]) -> None:
    for root in roots:
        # A shared container is not held. It may be gone, and its PID may belong to another process by now.
        (root / log_faults.HOLD_FILE).unlink(missing_ok=True)
