"""Runs several steps in one container: the supervisor keeps it alive, and starts each command through the channel.

The supervisor's wrapper (run.c) copies the command's stdout and stderr both to spool files in the container and to the
channel. When the command exits, the wrapper appends a trailer with a nonce and the exit code to each. Once the agent
has read both trailers, it has all output and the exit status, even if a background process still holds the streams
open. After a restart or a broken channel, the agent reads the same data from the spool files.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Any

from pistage.agent.runtimes import supervisor
from pistage.agent.runtimes.common.containers import container_argv, owner_of, secret_paths
from pistage.agent.runtimes.common.contract import (
    AttemptNotes,
    ExecutionError,
    Exit,
    RunningCommand,
    ShellLauncher,
    Sink,
    StepCommand,
)
from pistage.agent.runtimes.common.output_tail import OutputTail
from pistage.agent.runtimes.docker import policy, secret_files, spool
from pistage.agent.runtimes.docker.archives import can_redirect_downloads
from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.docker.engine.errors import ChannelError, EngineError, EngineGoneError
from pistage.agent.runtimes.docker.engine.process_end import has_seen_kill
from pistage.agent.runtimes.docker.engine.resource_exhaustion import retry_during_shortage
from pistage.agent.runtimes.docker.engine.tar_stream import without_padding
from pistage.agent.runtimes.docker.main_process import wait_for_engine
from pistage.agent.runtimes.docker.subcommands import (
    NOT_STARTED,
    linked,
    run_subcommand,
    start_subcommand,
)
from pistage.agent.runtimes.supervisor.channel import ChannelProcess
from pistage.agent.runtimes.supervisor.frames import SupervisorOrder, order
from pistage.agent.runtimes.supervisor.requests import archive_orders, start_arguments
from pistage.agent.runtimes.supervisor.trailer import TrailerReader, exit_of
from pistage.core.plans.plan import FailureClass
from pistage.value import replace

_POLL_S = 0.5
_UNREACHABLE_S, _UNREACHABLE_TRIES = 120.0, 3  # after both, a container without a working channel is given up
_STOPPING_S = 30.0
_NOTHING_RUNS = 3
_HAS_ENDED = 1
_IS_RUNNING = 0
_HAS_KILLED, _HAS_NOT_KILLED = 4, 5  # exit codes of the supervisor's `oom` command
_SUPERVISOR = "supervisor:"  # journal key prefix, plus the container's name, for the version of its supervisor
_KILLED = frozenset({137, 143})  # exit codes for SIGKILL and SIGTERM
_OOM = Exit(code=137, is_oom=True)


class _ContainerStoppedError(ExecutionError):
    """Raised if a container that was created before an agent restart has stopped."""


class SharedContainer:
    """A long-running container that runs several commands of a task.

    The container is created when its first command starts.
    """

    def __init__(
        self,
        engine: Engine,
        notebook: AttemptNotes,
        *,
        context_id: str,
        image: Callable[[], Awaitable[dict[str, Any]]],
        create: Callable[[policy.ContainerSpec], Awaitable[str | None]],
        name: str,
        workdirs: Sequence[str],
        own: Sequence[str],
        users: Sequence[str],
        marked: Callable[[Sequence[str]], Awaitable[list[str]]] | None = None,  # see `marked_if_private`
        keys: Collection[str] | None = None,
        archives: Sequence[bytes] = (),  # unpacked before it starts
        timed: Callable[[], contextlib.AbstractContextManager[object]] = contextlib.nullcontext,  # measures its start
        starts_early: bool = False,  # before the checkout, so its directories are created later
    ) -> None:
        self._engine = engine
        self._notebook = notebook
        self._context_id = context_id
        self._image = image
        self._create = create
        self._name = name
        self._workdirs = workdirs
        self._own = own
        self._users = users
        self._marked = marked
        self._keys = keys  # key prefixes of this container's commands; None matches all
        self._archives = archives
        self._timed = timed
        self._starts_early = starts_early
        self._directories = b""  # the request that creates them, while it is due
        self._lock = asyncio.Lock()
        self.container = ""  # its id, once it has started
        self._config: dict[str, Any] = {}

    async def start(self, command: StepCommand) -> RunningCommand:
        """Start a command in the container, or reattach to it if the journal shows that it was already started."""
        note = f"exec:{command.key}"
        if (nonce := self._notebook.read(note)) is None:
            await self.opened()
        try:
            return await (self._start_new(command, note) if nonce is None else self._found(command, nonce))
        except EngineError as error:
            if await self._engine.status(self.container or self._name) == "running":
                raise
            raise ExecutionError(FailureClass.LOST, f"its container is gone: {error.message}") from None

    async def opened(self) -> str:
        """Return the id of the container once it is ready for commands."""
        await self.started()
        async with self._lock:
            if self._directories:
                async with linked(self._engine, self.container) as link:
                    await link.carry_out(self._directories)
                self._directories = b""
        return self.container

    async def started(self) -> str:
        """Return the id of the running container, creating and starting it if necessary."""
        async with self._lock:
            if not self.container:
                with self._timed():
                    await self._open()
        return self.container

    async def shell(self, command: StepCommand) -> ShellLauncher:
        container, user = await self.opened(), self._user(command)
        if command.secret_files:
            await secret_files.write_files(self._engine, container, command, user)
        pipes = await start_subcommand(self._engine, container, "shell", user=user)
        env = {**image_home(self._config), **command.env, **secret_paths(command)}
        return ShellLauncher(pipes=pipes, env=env, workdir=command.workdir)

    async def forget_secrets(self, command: StepCommand) -> None:
        """Remove the command's secret files from the container."""
        if self.container:
            await secret_files.remove_files(self._engine, self.container, command, self._user(command))

    async def _start_new(self, command: StepCommand, note: str) -> RunningCommand:
        if command.secret_files:
            await secret_files.write_files(self._engine, self.container, command, self._user(command))
        nonce = os.urandom(12).hex()
        self._notebook.write(note, nonce)
        await self._notebook.flush()  # otherwise a command could start twice in a container that survives a reboot
        process = partial(ExecProcess, self._engine, self.container, command.key, nonce, user=self._user(command))
        try:
            return process(stream=await self._launch(command, nonce))
        except ChannelError:  # the spool shows whether the command has arrived
            return process(relaunch=partial(self._launch, command, nonce))

    async def _found(self, command: StepCommand, nonce: str) -> RunningCommand:
        try:
            container = await self.opened()
        except _ContainerStoppedError:
            container = self._name  # the stopped container still has the command's output
        relaunch = partial(self._launch, command, nonce)
        return ExecProcess(self._engine, container, command.key, nonce, user=self._user(command), relaunch=relaunch)

    async def _open(self) -> None:
        image = await self._image()
        self._config = image.get("Config") or {}
        workdirs, own = [await self._marked(one) if self._marked else one for one in (self._workdirs, self._own)]
        words = [owner_of(user or self._config.get("User") for user in self._users), *workdirs, "--", *own]
        if self._starts_early and not self._has_run():
            self._directories, words = order(SupervisorOrder.DIRECTORIES, *words), words[:1]
        spec = policy.ContainerSpec(
            image="", entrypoint=(supervisor.PATH, "init"), command=words, user="0", workdir="/"
        )
        container = await self._create(spec)
        if container is None or self._notebook.is_inherited:
            container = await self._inherited(container)
        else:
            await self._begin(container)
        self.container = container

    def _has_run(self) -> bool:
        begun = (note.removeprefix("exec:").partition("-")[0] for note, _ in self._notebook.notes("exec:"))
        has_ports = self._notebook.read(f"exec:ports-{self._context_id}") is not None
        return has_ports or any(self._keys is None or key in self._keys for key in begun)

    async def _begin(self, container: str) -> None:
        await self._install(container, *self._archives)
        await retry_during_shortage(lambda: self._engine.start(container))

    async def _install(self, container: str, *others: bytes, is_ready: bool = False) -> None:
        archive = supervisor.archive(self._engine.architecture, is_ready=is_ready)
        await self._engine.unpack(container, without_padding(*others, archive))
        self._notebook.write(_SUPERVISOR + self._name, supervisor.version())

    async def _inherited(self, fresh: str | None) -> str:
        """Reattach to the container that the attempt used before the agent restarted, and return the id.

        If the original container was gone, `fresh` is the id of a replacement that has just been created. The
        replacement is used only if no command had run in the original. Otherwise `ExecutionError` (`lost`) is raised.
        """
        known = await self._engine.inspect(fresh or self._name)
        status = known["State"]["Status"] if known else "gone"
        if known and status in {"running", "paused"}:
            if self._notebook.read(_SUPERVISOR + self._name) != supervisor.version():
                # Another version created the container. The first one ran commands through a shell.
                await self._install(known["Id"], is_ready=known["Path"] != supervisor.PATH)
            return str(known["Id"])
        if known and (self._directories or (status == "created" and not (self._has_run() and fresh))):
            await self._begin(known["Id"])
            return str(known["Id"])
        if known is None or fresh:
            reason = "its container was removed by something other than Pistage"
            raise ExecutionError(FailureClass.LOST, reason)
        raise _ContainerStoppedError(FailureClass.LOST, f"the container of context {self._context_id} is {status}")

    async def _launch(self, command: StepCommand, nonce: str) -> ChannelProcess:
        if command.archive:
            async with linked(self._engine, self.container) as link:
                await link.carry_out(*archive_orders(command.archive))
        command = replace(command, env={**image_home(self._config), **command.env})
        words = container_argv(command, self._config.get("Entrypoint") or (), self._config.get("Cmd") or ())
        return await launch_exec(self._engine, self.container, command, words, nonce=nonce, user=self._user(command))

    def _user(self, command: StepCommand) -> str:
        return command.user or self._config.get("User") or ""


async def launch_exec(
    engine: Engine, container: str, command: StepCommand, words: Sequence[str], *, nonce: str, user: str
) -> ChannelProcess:
    """Run the command line `words` under the supervisor's wrapper, and return the stream for an `ExecProcess`."""
    env = {**command.env, **secret_paths(command)}
    arguments = start_arguments(words, env, key=command.key, nonce=nonce, workdir=command.workdir, stdin=command.input)
    request = order(SupervisorOrder.EXEC, *arguments)
    process = await start_subcommand(engine, container, "obey", command.key, user=user)
    command.launch.begin()
    try:
        await process.write_in(request)
    except BaseException:
        await process.close()
        raise
    return process


def image_home(config: Mapping[str, Any]) -> dict[str, str]:
    """Return the variable HOME if an image's configuration sets it. It then applies to every user."""
    home = dict(one.partition("=")[::2] for one in config.get("Env") or ()).get("HOME")
    return {"HOME": home} if home else {}


def is_supervised_container(known: Mapping[str, Any]) -> bool:
    """Return whether a container's main process only keeps it alive for execs, given its inspect data."""
    words = [known["Path"], *known["Args"]]
    # Older versions used a shell as the main process.
    return words[:2] == [supervisor.PATH, "init"] or (words[0] == "/bin/sh" and words[3:4] == ["pistage"])


class ExecProcess:
    """Follows a command in a container that several commands share."""

    def __init__(
        self,
        engine: Engine,
        container: str,
        key: str,
        nonce: str,
        *,
        user: str,
        relaunch: Callable[[], Awaitable[ChannelProcess]] | None = None,
        stream: ChannelProcess | None = None,
    ) -> None:
        self._engine = engine
        self.container = container
        self._key = key
        self._nonce = nonce
        self._user = user
        self._is_drained = False
        self._failures: list[float] = []  # when channels failed, since the last one that worked
        self._relaunch = relaunch
        self._stream = stream

    async def ended(self, sink: Sink) -> Exit:
        while True:
            try:
                return await self._read(sink)
            except EngineGoneError as gone:
                await wait_for_engine(self._engine, gone)
            except EngineError as error:
                reason = f"its container is gone: {error.message}"
                raise ExecutionError(FailureClass.LOST, reason, is_cut_off=True) from None

    async def _read(self, sink: Sink) -> Exit:
        if self._stream is not None and (ended := await self._listen(sink)) is not None:
            return ended
        try:
            return await self._read_spool(sink)
        except (EngineError, EngineGoneError) as error:
            if await self._is_starved():
                return await self._read_starved(sink)
            if self._is_unreachable(error):
                known = await self._engine.inspect(self.container)
                if (
                    known
                    and has_seen_kill(self._engine, known)
                    and await self._engine.processes(self.container) is None
                ):
                    return await self._read_starved(sink)
                await self._engine.kill(self.container, "SIGKILL")
                await self._engine.wait(self.container)
            elif isinstance(error, EngineGoneError) or not await self._has_stopped():
                raise
        return await self._read_stopped(sink)

    def _is_unreachable(self, error: Exception) -> bool:
        times = self._failures = [*self._failures, time.monotonic()] if isinstance(error, ChannelError) else []
        return len(times) >= _UNREACHABLE_TRIES and times[-1] - times[0] >= _UNREACHABLE_S

    async def _is_starved(self) -> bool:
        """Return whether the wrapper has exited in a running container that has run out of memory.

        If files in memory fill the container, a kill frees nothing, and no helper can start.
        """
        known = await self._engine.inspect(self.container)
        if known is None or known["State"]["Status"] != "running" or not has_seen_kill(self._engine, known):
            return False
        wrappers = [f"{supervisor.PATH} {verb} {self._key} " for verb in ("obey", "run")]
        lines = await self._engine.processes(self.container)
        return lines is not None and not any(one in f"{line} " for one in wrappers for line in lines)

    async def _read_starved(self, sink: Sink) -> Exit:
        """Download the saved output of a command whose container is too full for an exec, and return the exit status.

        If the download could contain another file, only its exit status is used, and unread output becomes a gap.
        """
        target = OutputTail() if can_redirect_downloads(await self._engine.inspect(self.container)) else sink
        scanners = await spool.read_stopped(self._engine, self.container, self._key, self._nonce, target)
        for stream in scanners:
            if target.length_of(stream) > sink.length_of(stream):
                await sink.note_gap(stream, sink.length_of(stream))
        return exit_of(scanners) or _OOM

    async def _has_stopped(self) -> bool:
        """Wait briefly for the container to stop, and return whether it did.

        The engine only reports a stop some time after the processes are gone.
        """
        try:
            async with asyncio.timeout(_STOPPING_S):
                await self._engine.wait(self.container)
        except TimeoutError:
            return False
        return True

    async def _read_stopped(self, sink: Sink) -> Exit:
        """Copy a command's saved output from its stopped container to `sink`, and return the command's exit status.

        Raise `ExecutionError` (`lost`) if the command was still running when the container stopped, unless the kernel
        killed the container for its memory usage.
        """
        ended = exit_of(await spool.read_stopped(self._engine, self.container, self._key, self._nonce, sink))
        if ended is not None and (ended.code not in _KILLED or ended.is_oom):
            return ended
        state = (await self._engine.inspect(self.container) or {}).get("State") or {}
        if state.get("OOMKilled") and state.get("ExitCode") == _OOM.code:
            return _OOM
        raise ExecutionError(FailureClass.LOST, "its container stopped while the command was running")

    async def _listen(self, sink: Sink) -> Exit | None:
        """Copy the command's live output from the channel to `sink`, and return the exit status.

        The step supervisor reports the status in a marker at the end of both stdout and stderr. Return None if the
        connection ends before both markers have arrived.
        """
        stream, self._stream = self._stream, None
        assert stream is not None
        reader = TrailerReader(self._nonce, sink)
        with contextlib.suppress(ChannelError):
            await _copy(stream, reader)
        return reader.exit

    async def _read_spool(self, sink: Sink) -> Exit:
        """Copy a command's saved output from files in the container to `sink`, and return the exit status.

        The stdout and stderr files are polled until both end with the exit status marker that the step supervisor
        appends.
        """
        while True:
            if not self._is_drained:  # a channel that still exists but is not read would block the command
                with contextlib.suppress(ExecutionError):
                    self._is_drained = await self._run("drain", user=self._user) == 0
            reader = TrailerReader(self._nonce, sink)
            offsets = map(str, reader.offsets.values())
            helper = await start_subcommand(self._engine, self.container, "spool", self._key, *offsets, "")
            await _copy(helper, reader)
            state, self._failures = helper.code, []
            if reader.exit is not None:
                return reader.exit
            if state == _NOTHING_RUNS and self._relaunch is not None:
                # The agent stopped or lost its connection before the wrapper had the command, so that never ran.
                self._stream, self._relaunch = await self._relaunch(), None
                if (ended := await self._listen(sink)) is not None:
                    return ended
            elif state != _IS_RUNNING:
                return await self._untold(state, reader, sink)
            else:
                self._relaunch = None
                await asyncio.sleep(_POLL_S)

    async def _untold(self, state: int | None, reader: TrailerReader, sink: Sink) -> Exit:
        """Determine the exit status of a command whose output lacks the final marker that normally carries it.

        This happens if the wrapper process that writes the marker was killed or could not start.
        """
        has_read_all = state in {_HAS_ENDED, _NOTHING_RUNS}  # otherwise the helper was killed too
        if has_read_all:
            await reader.flush()
        known = await self._engine.inspect(self.container) or {"State": {"Status": "gone"}}
        if await self._has_killed_for_memory(known):
            return _OOM
        if known["State"]["Status"] != "running" or (not has_read_all and await self._has_stopped()):
            return await self._read_stopped(sink)
        if state == _NOTHING_RUNS:
            reason = "the command could not be started in its container; see its log"
            raise ExecutionError(FailureClass.FAILURE, reason, exit_code=NOT_STARTED)
        return Exit(code=137)

    async def _has_killed_for_memory(self, known: Mapping[str, Any]) -> bool:
        """Return whether the kernel has OOM-killed a process in the container since the command started.

        Evidence from outside counts only if the supervisor cannot tell, because it may be missing or concern an earlier
        command.
        """
        with contextlib.suppress(EngineError, ChannelError):
            if (code := await self._run("oom")) in {_HAS_KILLED, _HAS_NOT_KILLED}:
                return code == _HAS_KILLED
        return has_seen_kill(self._engine, known)

    async def _run(self, verb: str, user: str = "") -> int | None:
        return await run_subcommand(self._engine, self.container, verb, self._key, user=user)

    async def signal(self, name: str) -> None:
        """Send the signal with an exec of its own, so that a channel that hangs cannot delay it."""
        self._relaunch = None
        body = {
            "Cmd": [supervisor.PATH, "tell", name, self._key],
            "User": "0",
            "AttachStdout": True,
            "AttachStderr": True,
        }
        with contextlib.suppress(EngineGoneError, EngineError):
            await self._engine.detach_exec(await self._engine.create_exec(self.container, body))


async def _copy(process: ChannelProcess, reader: TrailerReader) -> None:
    """Pass output to `reader` until both trailers have arrived or the process exits, and close the process."""
    try:
        while reader.exit is None and (output := await process.read_out()) is not None:
            await reader.feed(*output)
    finally:
        await process.close()
