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
_FIRST_SAMPLE_S: Final = 0.2
_INTERVAL_S_MIN = 0.05
_INTERVAL_S_MAX = 2.0
_INTERVAL_SHARE: Final = 0.03  # sampling interval as a fraction of the elapsed time; bounds the error


class Cgroup:
    """The cgroups of a process on this machine. The constructor raises OSError if the process is gone."""

    def __init__(self, pid: int) -> None:
        self.paths = Path(f"/proc/{pid}/cgroup").read_text(encoding="utf-8", errors="replace")

    def file(self, controller: str, of_version_1: str, of_version_2: str) -> Path | None:
        """Return the path of a file in this process's cgroup, for a `controller` such as `memory`.

        `of_version_1` and `of_version_2` are the file's names in cgroup v1 and v2.
        """
        # Each line is ID:CONTROLLERS:PATH, such as "4:cpu,cpuacct:/docker/ab12". The line of v2 has no controllers.
        groups = [line.split(":", 2) for line in self.paths.splitlines()]
        for _, controllers, path in groups:
            if controller in controllers.split(","):
                return Path(f"{_ROOT}/{controller}{path}/{of_version_1}")
        for _, controllers, path in groups:
            if not controllers:
                return Path(f"{_ROOT}{path}/{of_version_2}")
        return None

    def usage(self) -> StepUsage | None:
        """Return the total CPU time and current memory usage, or None if the cgroup is gone or lacks the counters."""
        cpu = self.file("cpuacct", "cpuacct.usage", "cpu.stat")
        memory = self.file("memory", "memory.stat", "memory.stat")
        if cpu is None or memory is None:
            return None
        try:
            cpu_ns = _counters_in(cpu)["usage_usec"] * 1000 if cpu.name == "cpu.stat" else int(cpu.read_bytes())
            return StepUsage(cpu_ms=cpu_ns // 1_000_000, memory_bytes=resident_bytes(_counters_in(memory)))
        except OSError, KeyError, ValueError:
            return None


def has_killed_for_memory(events: Path | None) -> bool:
    """Return whether `memory.events` (`memory.oom_control` in v1) records an OOM kill; False if the file is gone."""
    try:
        return events is not None and re.search(rb"(?m)^oom_kill [1-9]", events.read_bytes()) is not None
    except OSError:
        return False


def resident_bytes(counters: Mapping[str, int]) -> int:
    """Compute the resident memory from the counters of `memory.stat`, excluding unmapped page cache."""
    # The first two keys exist only in v2, and the last two are their counterparts in v1.
    return sum(counters.get(key, 0) for key in ("anon", "file_mapped", "total_rss", "total_mapped_file"))


class UsageMeter:
    """Samples a container's resource usage periodically, because its counters disappear when it exits.

    `usage` has the highest values sampled so far, and is None before the first sample.
    """

    def __init__(self, read: Callable[[], Awaitable[StepUsage | None]]) -> None:
        self._read = read
        self.usage: StepUsage | None = None

    async def watch(self) -> None:
        """Take samples until cancelled."""
        began = time.monotonic()
        await asyncio.sleep(_FIRST_SAMPLE_S)
        while True:
            sample = await self._read()
            if sample is not None:
                peak = self.usage or sample
                self.usage = StepUsage(
                    cpu_ms=max(sample.cpu_ms, peak.cpu_ms), memory_bytes=max(sample.memory_bytes, peak.memory_bytes)
                )
            interval_s = _INTERVAL_SHARE * (time.monotonic() - began)
            await asyncio.sleep(min(max(interval_s, _INTERVAL_S_MIN), _INTERVAL_S_MAX))


def _counters_in(file: Path) -> dict[str, int]:
    return {name: int(count) for name, count in map(str.split, file.read_text(encoding="ascii").splitlines())}
