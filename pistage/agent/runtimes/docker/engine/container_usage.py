"""Reads what a container uses: from the kernel where the agent sees its processes, else from the engine."""

from __future__ import annotations

from contextlib import suppress

from pistage.agent.runtimes.common.cgroups import Cgroup, resident_bytes
from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.docker.engine.errors import EngineError, EngineGoneError
from pistage.core.usage import StepUsage


class ContainerUsage:
    """The counters of one container. The engine's are up to a second old."""

    def __init__(self, engine: Engine, container: str) -> None:
        self._engine, self._container = engine, container
        self._is_sought = False
        self._cgroup: Cgroup | None = None

    async def read(self) -> StepUsage | None:
        """Its processor time so far and its memory now; None if that is not known."""
        with suppress(OSError, KeyError, TypeError, ValueError, EngineError, EngineGoneError):
            if not self._is_sought:
                self._is_sought = True
                self._cgroup = await self._visible_cgroup()
            return self._cgroup.usage() if self._cgroup is not None else await self._fetch()
        return None

    async def _visible_cgroup(self) -> Cgroup | None:
        if self._engine.socket_path is None:
            return None
        known = await self._engine.inspect(self._container) or {}
        cgroup = Cgroup(int(known["State"]["Pid"]))
        return cgroup if self._container in cgroup.paths and cgroup.usage() is not None else None

    async def _fetch(self) -> StepUsage:
        query = {"stream": "false", "one-shot": "true"}
        told = await self._engine.json("GET", f"containers/{self._container}/stats", query=query)
        cpu_ns = int(told["cpu_stats"]["cpu_usage"]["total_usage"])
        return StepUsage(cpu_ms=cpu_ns // 1_000_000, memory_bytes=resident_bytes(told["memory_stats"]["stats"]))
