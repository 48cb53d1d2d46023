"""Gives a container's main process the high limit of open files that the supervisor gives to its commands.

Docker 29 starts containers with a soft limit of 1,024. The request for a container cannot ask for more safely: it must
also name a hard limit, engines do not report theirs, and a rootless engine cannot start a container above it. So the
limit is raised inside the container, by the shell that runs a script, or by the supervisor's `feed`, which then
replaces itself with the command.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from pistage.agent.runtimes import supervisor
from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.docker.engine.errors import EngineError
from pistage.agent.runtimes.docker.shell_exec import ShellExec
from pistage.agent.shell_programs import load_shell_program, with_shell_variables
from pistage.core import limits

RAISE_IN_SHELL: Final = with_shell_variables(
    load_shell_program("runtimes/docker/open_files.sh"), pistage_files_max=limits.OPEN_FILES_MAX
)
_NOT_STARTED: Final = frozenset({126, 127})  # the exit codes for "cannot execute" and "not found"
_START_WAIT_S: Final = 20.0


def feed_words(argv: Sequence[str], stdin: str = "") -> tuple[str, ...]:
    """Return the arguments with which the supervisor replaces itself with `argv`, whose input is the file `stdin`."""
    return ("feed", stdin or "/dev/null", *argv)


def main_program(known: Mapping[str, Any]) -> str:
    """Return the program that a container runs, without any `feed` before it, given its inspect data."""
    words = [known["Path"], *(known.get("Args") or ())]
    # With `feed`, the words are: supervisor, "feed", the input file, the program, its arguments.
    return str(words[3] if words[:2] == [supervisor.PATH, "feed"] else words[0])


async def has_failed_to_start(engine: Engine, container: str) -> bool:
    """Return whether `feed` could not run the command of a started container. The engine notices that only later."""
    with suppress(TimeoutError):
        async with asyncio.timeout(_START_WAIT_S):
            if not await _has_feed_run_command(engine, container):
                return await engine.wait(container) in _NOT_STARTED
    return False


async def _has_feed_run_command(engine: Engine, container: str) -> bool:
    """Wait until `feed` has replaced itself with the command, which the supervisor's `fed` confirms by printing "+".

    Return False if the container stops first.
    """
    try:
        pipes = await ShellExec.start(engine, container, "0", words=("fed",))
    except EngineError:  # the container has stopped
        return False
    try:
        return await pipes.read() == b"+"
    finally:
        await pipes.close()
