"""Platform checks and limits for the commands that start a master or an agent.

`serve` needs Linux. The embedded cluster also works on macOS, where steps run in a container engine's virtual machine.
"""

from __future__ import annotations

import sys
from importlib.util import find_spec
from typing import Final
lazy import logging

from pistage import platforms
from pistage.errors import Code, PistageError

if sys.platform != "win32":
    lazy import resource

#: File descriptors that a master needs: for log files, agent connections, log readers (`limits.READERS_MAX`) and the
#: files that they read.
MASTER_OPEN_FILES: Final = 16_384
START_MACOS_ENGINE: Final = "start Docker Desktop, Colima or a Podman machine, or set DOCKER_HOST"
_USE_WSL: Final = "on Windows, install Pistage in WSL 2 and run this command there"


def refuse_unless_local_runs(needs: str = "local runs need", *, otherwise: str = "") -> None:
    """Raise PistageError `usage` unless this system can run the embedded cluster. Call it before importing a master.

    `needs` starts the message. `otherwise` is a remedy that works on any system.
    """
    if not _has_local_runs():
        hint = f"{_USE_WSL}; or {otherwise}" if otherwise else _USE_WSL
        raise PistageError(Code.USAGE, f"{needs} Linux or macOS", hint=hint)


def refuse_unless_linux() -> None:
    """Raise PistageError `usage` unless this system can run a master or an agent as a service."""
    if not (platforms.IS_LINUX and _has_local_runs()):
        hint = "`pistage dev` starts a cluster for this machine alone" if _has_local_runs() else _USE_WSL
        raise PistageError(Code.USAGE, f"masters and agents need Linux, and this is {sys.platform}", hint=hint)


def allow_many_open_files(wanted: int = MASTER_OPEN_FILES) -> int:
    """Raise the soft limit on open files, usually 1,024 or 256, to `wanted` if possible. Return the limit obtained.

    A master that runs out of file descriptors stops, because its next write may need to open a file.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    unlimited = resource.RLIM_INFINITY
    if soft == unlimited or soft >= wanted:
        return wanted
    allowed = wanted if hard == unlimited else min(wanted, hard)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (allowed, hard))
    except ValueError, OSError:  # the operating system enforces a further limit
        allowed = soft
    if allowed < wanted:
        message = "this process may open only %d files, and a busy master needs more: see ulimit -n"
        logging.getLogger("pistage").warning(message, allowed)
    return allowed


def _has_local_runs() -> bool:
    """Return whether this system can run the embedded cluster, which locks its files with `fcntl`."""
    return (platforms.IS_LINUX or platforms.IS_MACOS) and find_spec("fcntl") is not None
