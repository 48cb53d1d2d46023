"""Starts commands in a Docker container, and finds their results if the container stops or runs out of memory.

The "supervisor" is a small program that Pistage puts into each container. The agent starts its subcommands through one
connection per container, the "channel". A "link" is the part of the channel that leads to one subcommand.

Each command runs under a "wrapper", the subcommand `obey`. The wrapper sends the output over its link, and also saves
it in "spool" files, followed by the exit status. The agent reads the output from the first source that works:

1. The link to the wrapper.
2. The spools, through a new link, if the channel has broken.
3. The spools, downloaded by the engine, if the container has stopped or is "starved": its memory is so full that no
   further process can start in it.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Mapping, Sequence
from enum import Enum, auto
from typing import Any

from pistage.agent.runtimes import supervisor
from pistage.agent.runtimes.common.contract import ExecutionError, Exit, LaunchGate, Sink
from pistage.agent.runtimes.common.output_tail import OutputTail
from pistage.agent.runtimes.docker import spool
from pistage.agent.runtimes.docker.archives import can_redirect_downloads
from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.docker.engine.errors import ChannelError, EngineError, EngineGoneError
from pistage.agent.runtimes.docker.engine.process_end import has_seen_kill
from pistage.agent.runtimes.docker.main_process import wait_for_engine
from pistage.agent.runtimes.docker.subcommands import NOT_STARTED, ChannelLink, run_subcommand, start_subcommand
from pistage.agent.runtimes.supervisor.command import (
    HAS_KILLED,
    HAS_NOT_KILLED,
    OOM_EXIT,
    CommandFrames,
    SupervisedCommand,
    SupervisedContainer,
)
from pistage.agent.runtimes.supervisor.connection import SupervisorLink
from pistage.agent.runtimes.supervisor.frames import SupervisorAnswer, SupervisorFrame, SupervisorOrder, order
from pistage.agent.runtimes.supervisor.trailer import TrailerReader, exit_of
from pistage.core.plans.plan import FailureClass

# A container is given up once its channel has failed this many times in a row, over at least this many seconds.
_UNREACHABLE_TRIES = 3
_UNREACHABLE_S = 120.0
_STOPPING_S = 30.0  # how long to wait for the engine to report that a container has stopped
_NOTHING_RUNS = 3  # the exit code of the supervisor's `drain` for a command that has not started
_KILLED = frozenset({137, 143})  # exit codes for SIGKILL and SIGTERM


class _ContainerState(Enum):
    """What has become of a container from which a command's output could not be read."""

    MAY_BE_RUNNING = auto()
    STARVED = auto()
    STOPPED = auto()


class _FailureStreak:
    """The times at which a container's channel has failed in a row."""

    def __init__(self) -> None:
        self._times: list[float] = []

    def add(self) -> None:
        self._times.append(time.monotonic())

    def reset(self) -> None:
        self._times = []

    @property
    def is_too_long(self) -> bool:
        """Return whether the container should be given up."""
        return len(self._times) >= _UNREACHABLE_TRIES and self._times[-1] - self._times[0] >= _UNREACHABLE_S


class DockerContainer(SupervisedContainer):
    """A container whose main process is the supervisor. Commands run as `user`, or as root if that is empty."""

    broken = ChannelError  # the error by which the base class recognizes a broken connection

    def __init__(self, engine: Engine, container: str, user: str = "") -> None:
        self._engine = engine
        self.id = container
        self._user = user
        self._channel_failures = _FailureStreak()

    def _as_root(self) -> DockerContainer:
        """Return an object for the same container, whose subcommands run as root."""
        return DockerContainer(self._engine, self.id)

    async def connect(self) -> SupervisorLink:
        return ChannelLink(await start_subcommand(self._engine, self.id, "respond", user=self._user))

    async def launch(self, key: str, about: Sequence[object], before: bytes, gate: LaunchGate) -> SupervisorLink:
        """Start the command with the id `key` and the arguments `about`, and return the link to its wrapper.

        `before` holds encoded requests that the supervisor must execute first.
        """
        if before:
            await self._as_root().carry_out(before)
        request = order(SupervisorOrder.EXEC, *about)
        link = ChannelLink(await start_subcommand(self._engine, self.id, "obey", key, user=self._user))
        gate.begin()  # the command may be running from now on, so a cancellation has to stop it
        return await link.kept_after(link.write_in(request))  # returns `link`, or closes it if the write fails

    async def follow(self, key: str, link: SupervisorLink | None, reader: TrailerReader) -> CommandFrames:
        """Yield a command's output from the `link` to its wrapper. Without a link, the base class reads the spools.

        The link is preferred because it applies backpressure and needs no disk. Yield a single `UNKNOWN` frame if
        there is no link and the command has not started.
        """
        if link is not None:
            with link, contextlib.suppress(ChannelError):
                while True:
                    stream, data = await link.receive()
                    yield SupervisorFrame(SupervisorAnswer(str(stream)), data)
        elif await self._detach_if_started(key):
            link = await self._as_root().connect()
            await link.kept_after(link.carry_out())  # without orders, this only checks that the supervisor answers
            self._channel_failures.reset()
            async with contextlib.aclosing(super().follow(key, link, reader)) as frames:
                async for found in frames:
                    yield found
        else:
            yield SupervisorFrame(SupervisorAnswer.UNKNOWN, b"")

    async def _detach_if_started(self, key: str) -> bool:
        """Detach a command from its old link, so that the command does not block now that nobody reads from it.

        Return False if the command has not started.
        """
        try:
            code = await run_subcommand(self._engine, self.id, "drain", key, user=self._user)
        except ExecutionError:  # a step may have deleted the account `_user`; root can still read the spools
            return True
        if code not in {0, _NOTHING_RUNS}:
            raise ChannelError(f"its container's supervisor exited with {code}")
        return code == 0

    async def signal(self, key: str, name: str) -> None:
        """Send the signal with an exec of its own, so that a channel that hangs cannot delay it."""
        body = {"Cmd": [supervisor.PATH, "tell", name, key], "User": "0", "AttachStdout": True, "AttachStderr": True}
        with contextlib.suppress(EngineGoneError, EngineError):
            await self._engine.detach_exec(await self._engine.create_exec(self.id, body))

    async def diagnose(self, command: SupervisedCommand, last: SupervisorFrame, sink: Sink) -> Exit:
        """Find out how a command has ended whose output, up to the frame `last`, included no exit status."""
        inspected = await self._engine.inspect(self.id) or {"State": {"Status": "gone"}}
        if await self._has_killed_for_memory(command.key, inspected):
            return OOM_EXIT
        if inspected["State"]["Status"] != "running":
            return await self._read_stopped(command, sink)
        if last.kind is SupervisorAnswer.UNKNOWN:
            reason = "the command could not be started in its container; see its log"
            raise ExecutionError(FailureClass.FAILURE, reason, exit_code=NOT_STARTED)
        return Exit(code=137)  # the wrapper ended without an exit status, which is reported like SIGKILL

    async def finish(self, command: SupervisedCommand, sink: Sink) -> Exit:
        """Copy the command's output to `sink` until it has an exit status. If the engine is down, wait for it."""
        while True:
            try:
                return await self._read_or_recover(command, sink)
            except EngineGoneError as gone:  # includes `ChannelError`
                await wait_for_engine(self._engine, gone)
            except EngineError as error:
                reason = f"its container is gone: {error.message}"
                raise ExecutionError(FailureClass.LOST, reason, is_cut_off=True) from None

    async def _read_or_recover(self, command: SupervisedCommand, sink: Sink) -> Exit:
        """Read the command's output and exit status. If the container cannot answer any more, download the spools."""
        try:
            return await command.read(sink)  # calls `follow`, and `diagnose` if the output has no exit status
        except (EngineError, EngineGoneError) as error:
            state = await self._state_after(error, command.key)
            if state is _ContainerState.MAY_BE_RUNNING:
                raise
            if state is _ContainerState.STARVED:
                return await self._read_starved(command, sink)
        return await self._read_stopped(command, sink)

    async def _state_after(self, error: Exception, key: str) -> _ContainerState:
        """Find out what has become of the container after a read has failed. Kill it if it stays unreachable."""
        if await self._is_starved(key):
            return _ContainerState.STARVED
        if isinstance(error, ChannelError):
            self._channel_failures.add()
        else:
            self._channel_failures.reset()
        if self._channel_failures.is_too_long:
            if await self._may_be_starved():
                return _ContainerState.STARVED
            await self._engine.kill(self.id, "SIGKILL")
            await self._engine.wait(self.id)
            return _ContainerState.STOPPED
        if isinstance(error, EngineGoneError):  # only the connection has failed
            return _ContainerState.MAY_BE_RUNNING
        # The engine has refused a request, possibly because the container has stopped.
        return _ContainerState.STOPPED if await self._has_stopped() else _ContainerState.MAY_BE_RUNNING

    async def _is_starved(self, key: str) -> bool:
        """Return whether the wrapper has exited in a running container that has run out of memory.

        If in-memory files (tmpfs) fill the container's memory, killing a process frees nothing, so no helper can start.
        """
        inspected = await self._engine.inspect(self.id)
        if inspected is None or inspected["State"]["Status"] != "running":
            return False
        if not has_seen_kill(self._engine, inspected):  # by the OOM killer, at any time
            return False
        wrappers = [f"{supervisor.PATH} {verb} {key} " for verb in ("obey", "run")]
        lines = await self._engine.processes(self.id)
        if lines is None:
            return False
        return not any(wrapper in f"{line} " for wrapper in wrappers for line in lines)

    async def _may_be_starved(self) -> bool:
        """Return whether the container had an OOM kill, and the engine cannot list its processes for `_is_starved`."""
        inspected = await self._engine.inspect(self.id)
        if not inspected or not has_seen_kill(self._engine, inspected):
            return False
        return await self._engine.processes(self.id) is None

    async def _read_starved(self, command: SupervisedCommand, sink: Sink) -> Exit:
        """Download the saved output of a command whose container is too full for an exec, and return the exit status.

        The engine downloads as root. A step that is not root could replace its spool with a symbolic link, and so get
        a forbidden file into its log. Where that is possible, the download goes to an `OutputTail` that is thrown away.
        Only the exit status is then used, and the unread output becomes a gap in the log.
        """
        may_leak_files = can_redirect_downloads(await self._engine.inspect(self.id))
        target = OutputTail() if may_leak_files else sink
        # There is one trailer for stdout and one for stderr. Each holds the exit status, if its spool ends with one.
        trailers = await spool.read_stopped(self._engine, self.id, command.key, command.nonce, target)
        for stream in trailers:
            if target.length_of(stream) > sink.length_of(stream):
                await sink.note_gap(stream, sink.length_of(stream))
        return exit_of(trailers) or OOM_EXIT

    async def _has_stopped(self) -> bool:
        """Wait briefly for the container to stop, and return whether it did.

        The engine only reports a stop some time after the processes are gone.
        """
        try:
            async with asyncio.timeout(_STOPPING_S):
                await self._engine.wait(self.id)
        except TimeoutError:
            return False
        return True

    async def _read_stopped(self, command: SupervisedCommand, sink: Sink) -> Exit:
        """Copy a command's saved output from its stopped container to `sink`, and return the command's exit status.

        Raise `ExecutionError` (`lost`) if the command was still running when the container stopped, unless the kernel
        killed the container for its memory usage.
        """
        ended = exit_of(await spool.read_stopped(self._engine, self.id, command.key, command.nonce, sink))
        # Stopping a container sends SIGTERM or SIGKILL to the command. So those exit codes count as the command's own
        # result only after an OOM kill.
        if ended is not None and (ended.code not in _KILLED or ended.is_oom):
            return ended
        inspected = await self._engine.inspect(self.id) or {}
        state = inspected.get("State") or {}
        if state.get("OOMKilled") and state.get("ExitCode") == OOM_EXIT.code:
            return OOM_EXIT
        raise ExecutionError(FailureClass.LOST, "its container stopped while the command was running")

    async def _has_killed_for_memory(self, key: str, inspected: Mapping[str, Any]) -> bool:
        """Return whether the kernel has OOM-killed a process in the container since the command started.

        The supervisor is asked first. The engine's and the cgroup's records are only a fallback, because they may miss
        a kill, or show a kill during an earlier command.
        """
        with contextlib.suppress(EngineError, ChannelError):
            code = await run_subcommand(self._engine, self.id, "oom", key)
            if code in {HAS_KILLED, HAS_NOT_KILLED}:
                return code == HAS_KILLED
        return has_seen_kill(self._engine, inspected)
