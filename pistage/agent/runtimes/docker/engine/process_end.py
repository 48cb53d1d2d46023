"""Detects the exit of a container's main process through the kernel (pidfd).

The engine reports the exit only after closing the output, and Podman before 5.0 does not report OOM kills.
"""

from __future__ import annotations

import asyncio
import ctypes
import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

from pistage import platforms
from pistage.agent.runtimes.common.cgroups import Cgroup, has_killed_for_memory
from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.docker.engine.errors import EngineError, EngineGoneError

_SYS_PIDFD_OPEN: Final = 434  # the syscall number is the same on all supported architectures


async def process_end(engine: Engine, container: str, note_kill: Callable[[], None] = lambda: None) -> bool:
    """Wait until a container's main process exits and return True, or return False at once if that is undetectable.

    The exit cannot be detected if the engine runs on another machine or in another PID namespace. `note_kill` is called
    if the kernel's OOM killer killed a process of the container.
    """
    if engine.socket_path is None or not platforms.IS_LINUX:
        return False
    try:
        inspected = await engine.inspect(container) or {}
        pid = int(inspected["State"]["Pid"])
        if not pid:  # the engine reports 0 for a container that is not running
            return True
        descriptor = _pidfd_open(pid)
    except ProcessLookupError:
        return True
    except OSError, KeyError, TypeError, ValueError, EngineError, EngineGoneError:
        return False
    try:
        if not _is_of(pid, container):
            return False
        oom_counter = _kills_of(pid)
        ended = asyncio.Event()
        loop = asyncio.get_running_loop()
        loop.add_reader(descriptor, ended.set)
        try:
            await ended.wait()
        finally:
            loop.remove_reader(descriptor)
        if has_killed_for_memory(oom_counter):
            note_kill()
    finally:
        os.close(descriptor)
    return True


def has_seen_kill(engine: Engine, known: Mapping[str, Any]) -> bool:
    """Return whether the kernel's OOM killer has killed a process of a container. `known` is its inspect data.

    The engine may report the kill. If the container's process is visible on this machine, its cgroup is checked too.
    """
    pid = known["State"].get("Pid")
    is_visible = bool(pid) and engine.socket_path is not None and _is_of(pid, known["Id"])
    if known["State"].get("OOMKilled"):
        return True
    return is_visible and has_killed_for_memory(_kills_of(pid))


def _pidfd_open(pid: int) -> int:
    """Call `pidfd_open`, even if Python was built without `os.pidfd_open`, as on conda-forge.

    Without a pidfd, a step's output would have to be read from the engine's log, which takes several times as long.
    """
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(pid)
    libc = ctypes.CDLL(None, use_errno=True)
    no_flags = ctypes.c_long(0)
    descriptor: int = libc.syscall(ctypes.c_long(_SYS_PIDFD_OPEN), ctypes.c_long(pid), no_flags)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


def _kills_of(pid: int) -> Path | None:
    """Return the cgroup file (v1 or v2) that counts OOM kills for a process, or None if it is unavailable."""
    try:
        return Cgroup(pid).file("memory", "memory.oom_control", "memory.events")
    except OSError:
        return None


def _is_of(pid: int, container: str) -> bool:
    """Return whether `pid` belongs to the container. The process may have exited or be in another PID namespace."""
    try:
        return container in Path(f"/proc/{pid}/cgroup").read_text()
    except OSError:
        return False
