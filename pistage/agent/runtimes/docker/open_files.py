"""Raises the limit of open files for a container's main process.

Docker 29 starts containers with a soft limit of 1,024. The agent cannot safely ask the engine for more, because such a
request must also name a hard limit. A rootless engine fails to start a container if that is above the engine's own hard
limit, and engines do not report their own limits.

The limit is therefore raised inside the container. For a script, the shell does that. Any other command is started
through the supervisor, a small program that Pistage copies into containers. The supervisor's subcommand `feed` raises
the limit, and then replaces itself with the command.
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
    if words[:2] != [supervisor.PATH, "feed"]:
        return str(words[0])
    return str(words[3])  # the words are: supervisor, "feed", the input file, the program, its arguments


async def has_failed_to_start(engine: Engine, container: str) -> bool:
    """Return whether `feed` could not run the command of a started container, for example because it is missing.

    The engine reports such a start as successful, because `feed` itself did start.
    """
    with suppress(TimeoutError):
        async with asyncio.timeout(_START_WAIT_S):
            if not await _has_feed_run_command(engine, container):
                return await engine.wait(container) in _NOT_STARTED
    return False


async def _has_feed_run_command(engine: Engine, container: str) -> bool:
    """Wait until `feed` has replaced itself with the command. Return False if the container stops first.

    This runs another subcommand of the supervisor, `fed`, as root. It prints "+" once the replacement has happened.
    """
    try:
        pipes = await ShellExec.start(engine, container, "0", words=("fed",))
    except EngineError:  # the container has stopped
        return False
    try:
        return await pipes.read() == b"+"
    finally:
        await pipes.close()
