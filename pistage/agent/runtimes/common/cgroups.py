"""Measures a command's CPU and memory usage from its container's cgroup (v1 or v2)."""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Final

from pistage.core.usage import StepUsage

_ROOT: Final = "/sys/fs/cgroup"
#: A command that exits before this first sample is not measured, as in the supervisor.
_FIRST_LOOK_S: Final = 0.2
_BETWEEN_S_MIN = 0.05
_BETWEEN_S_MAX = 2.0
_BETWEEN_SHARE: Final = 0.03  # sampling interval as a fraction of the elapsed time; bounds the error


class Cgroup:
    """The cgroups of a process on this machine. The constructor raises OSError if the process is gone."""

    def __init__(self, pid: int) -> None:
        self.paths = Path(f"/proc/{pid}/cgroup").read_text(encoding="utf-8", errors="replace")

    def file(self, controller: str, of_version_1: str, of_version_2: str) -> Path | None:
        """Return the path of a file in this process's cgroup, for a `controller` such as `memory`.

        `of_version_1` and `of_version_2` are the file's names in cgroup v1 and v2.
        """
        groups = [line.split(":", 2) for line in self.paths.splitlines()]
        for _, controllers, path in groups:
            if controller in controllers.split(","):
                return Path(f"{_ROOT}/{controller}{path}/{of_version_1}")
        return next((Path(f"{_ROOT}{path}/{of_version_2}") for _, name, path in groups if not name), None)

    def usage(self) -> StepUsage | None:
        """Return the total CPU time and current memory usage, or None if the cgroup is gone or lacks the counters."""
        cpu = self.file("cpuacct", "cpuacct.usage", "cpu.stat")
        memory = self.file("memory", "memory.stat", "memory.stat")
        if cpu is None or memory is None:
            return None
        try:
            cpu_ns = _counters_in(cpu)["usage_usec"] * 1000 if cpu.name == "cpu.stat" else int(cpu.read_bytes())
            return StepUsage(cpu_ms=cpu_ns // 1_000_000, memory_bytes=resident_bytes(_counters_in(memory)))
        except (OSError, KeyError, ValueError):
            return None


def has_killed_for_memory(events: Path | None) -> bool:
    """Return whether `memory.events` (`memory.oom_control` in v1) records an OOM kill; False if the file is gone."""
    try:
        return events is not None and re.search(rb"(?m)^oom_kill [1-9]", events.read_bytes()) is not None
    except OSError:
        return False


def resident_bytes(counters: Mapping[str, int]) -> int:
    """Compute the resident memory from the counters of `memory.stat`, excluding unmapped page cache."""
    return sum(counters.get(key, 0) for key in ("anon", "file_mapped", "total_rss", "total_mapped_file"))


class UsageMeter:
    """Samples a container's resource usage periodically, because its counters disappear when it exits.

    `usage` is None before the first sample.
    """

    def __init__(self, read: Callable[[], Awaitable[StepUsage | None]]) -> None:
        self._read = read
        self.usage: StepUsage | None = None

    async def watch(self) -> None:
        """Take samples until cancelled."""
        began = time.monotonic()
        await asyncio.sleep(_FIRST_LOOK_S)
        while True:
            if (now := await self._read()) is not None:
                before = self.usage or now
                self.usage = StepUsage(
                    cpu_ms=max(now.cpu_ms, before.cpu_ms), memory_bytes=max(now.memory_bytes, before.memory_bytes)
                )
            between_s = _BETWEEN_SHARE * (time.monotonic() - began)
            await asyncio.sleep(min(max(between_s, _BETWEEN_S_MIN), _BETWEEN_S_MAX))


def _counters_in(file: Path) -> dict[str, int]:
    return {name: int(count) for name, count in map(str.split, file.read_text(encoding="ascii").splitlines())}
