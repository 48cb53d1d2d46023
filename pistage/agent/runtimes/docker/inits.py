"""Detects init programs such as tini, which run as PID 1 of a container to reap orphans and forward signals."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any, Final

from pistage.agent.runtimes.common.contract import StepCommand
from pistage.agent.runtimes.docker.engine.errors import EngineError

#: Init programs that manage services, and only work as PID 1.
SYSTEM_INITS: Final = frozenset({"init", "my_init", "s6-svscan", "systemd"})
#: Init programs commonly found in images.
_NAMES: Final = SYSTEM_INITS | {"catatonit", "docker-init", "dumb-init", "tini", "tini-static"}
#: Error message fragments that show that the engine cannot find its init binary.
_MISSING: Final = ("docker-init", "init binary", "catatonit")
#: The last stderr line when a program cannot be started, such as "[FATAL tini (7)] exec make failed: No such file".
#: It comes from Docker's init (tini), or from the subcommand `feed` of Pistage's step supervisor.
_COMPLAINT: Final = re.compile(rb"\[(?:FATAL tini \(\d+\)|pistage)\] (exec .+ failed: .+)")


def is_init(program: str) -> bool:
    """Return whether `program` is a known init program, which expects to run as PID 1."""
    return program.rpartition("/")[2] in _NAMES


def brings_init(command: StepCommand, image: dict[str, Any], *, among: frozenset[str] = _NAMES) -> bool:
    """Return whether the container's command is itself one of the init programs `among`."""
    if command.script is not None:
        return False
    config = image.get("Config") or {}
    entrypoint = command.entrypoint or config.get("Entrypoint")
    arguments = command.command or config.get("Cmd")
    argv: Sequence[str] = entrypoint or arguments or [""]
    return argv[0].rpartition("/")[2] in among


def is_missing(error: EngineError) -> bool:
    """Return whether `error` means that a container failed to start because the engine has no init binary."""
    return any(word in error.message for word in _MISSING)


def parse_init_error(line: bytes) -> str | None:
    """Return why an init or `feed` could not start the command, or None if the output line has no such error."""
    found = _COMPLAINT.fullmatch(line.strip())
    return found[1].decode(errors="replace") if found else None
