"""Runs subcommands of Pistage's step supervisor in a Docker container.

All subcommands in a container share one `docker exec` connection, the "channel". Each occupies a numbered slot in it.
"""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial
from http import HTTPStatus
from typing import Final

from pistage.agent.runtimes import supervisor
from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.docker.engine.errors import ChannelError, EngineError, EngineGoneError
from pistage.agent.runtimes.docker.shell_exec import ShellExec
from pistage.agent.runtimes.supervisor.channel import UNKNOWN_USER, ChannelProcess, SupervisorChannel
from pistage.agent.runtimes.supervisor.connection import SupervisorLink
from pistage.agent.runtimes.supervisor.listed_files import SupervisorCommandOutput
from pistage.core.plans.plan import FailureClass

NOT_STARTED: Final = 125  # the exit code of a command that could not start
_PAUSED_POLL_S: Final = 1.0
_CONNECT_S: Final = 120.0
_PROBE_S: Final = 20.0


async def start_subcommand(engine: Engine, container: str, *words: str, user: str = "") -> ChannelProcess:
    """Start a subcommand in the container with this id, by default as root. The caller must close the result."""
    if channel := engine.channels.find(container):
        with suppress(ChannelError):  # the channel may have ended unnoticed
            return await _start(channel, words, user)
    try:
        connect = partial(_connect, engine, container)
        is_paused = partial(_is_paused, engine, container)
        return await _start(await engine.channels.ensure(container, connect, is_paused), words, user)
    except ChannelError:  # an engine reports a failed exec only as text in the exec's output
        if await _lacks_supervisor(engine, container):
            raise _removed() from None
        raise


async def run_subcommand(engine: Engine, container: str, *words: str, user: str = "") -> int | None:
    """Run a subcommand, discard its output and return its exit code."""
    process = await start_subcommand(engine, container, *words, user=user)
    try:
        while await process.read_out():
            pass
    finally:
        await process.close()
    return process.code


def complete_user(user: str) -> str:
    """Return USER[:GROUP] without an empty part, which engines allow: ":staff" is "0:staff", and "ann:" is "ann"."""
    name, _, group = user.partition(":")
    return f"{name or 0}:{group}".removesuffix(":")


class ChannelLink(SupervisorLink):
    """A connection to a subcommand in a slot of the channel."""

    def __init__(self, process: ChannelProcess) -> None:
        super().__init__(ChannelError)
        self._process = process

    async def write_in(self, data: bytes) -> None:
        await self._process.write_in(data)

    async def receive(self) -> SupervisorCommandOutput:
        if (output := await self._process.read_out()) is None:
            raise ChannelError(f"its container's supervisor exited with {self._process.code}")
        return output

    def drop(self) -> None:
        self._process.drop()


async def _lacks_supervisor(engine: Engine, container: str) -> bool:
    """Return whether the supervisor's binary is certainly missing from a running container.

    The test is to request the file as a tar archive (`engine.packed`), which gives a 404 if it is missing.
    """
    try:
        async with asyncio.timeout(_PROBE_S), engine.packed(container, supervisor.PATH, timeout_s=_PROBE_S):
            return False
    except EngineGoneError, TimeoutError:
        return False
    except EngineError as error:
        return error.status == HTTPStatus.NOT_FOUND and await engine.status(container) == "running"


async def _is_paused(engine: Engine, container: str) -> bool:
    with suppress(EngineError, EngineGoneError):
        return await engine.status(container) == "paused"
    return False


async def _connect(engine: Engine, container: str) -> ShellExec:
    """Start the exec that carries the channel, and wait for as long as the container is paused.

    The engine rejects an exec in a paused container. If the container turns out not to be paused, the pause may have
    just ended, so the exec is tried once more before the error is raised.
    """
    is_last_try = False
    while True:
        try:
            async with asyncio.timeout(_CONNECT_S):
                return await ShellExec.start(engine, container, user="0", words=("channel",))
        except TimeoutError:
            raise ChannelError("the engine did not start an exec in time") from None
        except EngineError:
            is_paused = await _is_paused(engine, container)
            if is_last_try and not is_paused:
                raise
            is_last_try = not is_paused
        await asyncio.sleep(_PAUSED_POLL_S if is_paused else 0)


async def _start(channel: SupervisorChannel, words: Sequence[str], user: str) -> ChannelProcess:
    is_root = user in {"", "0", "root"}
    process = channel.start((supervisor.PATH, *words), "" if is_root else complete_user(user))
    async with AsyncExitStack() as on_failure:
        on_failure.push_async_callback(process.close)
        error = await process.started()  # 0 on success, otherwise an errno value or `UNKNOWN_USER`
        if not error:
            on_failure.pop_all()  # leaves the process open for the caller
            return process
    if error == errno.ENOENT:
        raise _removed()
    if error == UNKNOWN_USER:
        reason = f"its image has no user or group {user}: set 'user' to one that it has, or to a number"
    elif error in {errno.EPERM, errno.EACCES, errno.ENOEXEC}:
        reason = f"its container cannot run {supervisor.PATH} as user {user or 0} ({errno.errorcode[error]})"
    else:
        raise ChannelError(f"its container could not start a process (error {error})")
    raise ExecutionError(FailureClass.FAILURE, reason, exit_code=NOT_STARTED)


def _removed() -> ExecutionError:
    reason = f"a step has removed {supervisor.PATH}, which is needed to run commands in its container"
    return ExecutionError(FailureClass.FAILURE, f"{reason}; give the next step an 'image'")
