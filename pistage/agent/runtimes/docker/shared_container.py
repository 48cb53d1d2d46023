"""Runs several steps in one container: the supervisor keeps it alive, and each command runs as an exec.

An engine does not store the output of an exec. The supervisor's wrapper (run.c) therefore copies the command's stdout
and stderr both to spool files in the container and to the exec's stream, which the agent reads. When the command exits,
the wrapper appends a trailer with a nonce and the exit code to each. Once the agent has read both trailers, it has all
output and the exit status, even if a background process still holds the streams open. A restarted agent reads the same
data from the spool files.

An engine may store the arguments and variables of an exec. For a command with secrets, the wrapper reads both from its
standard input instead.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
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
from pistage.agent.runtimes.docker.engine.aiodocker_adapter import Stream
from pistage.agent.runtimes.docker.engine.attached import close
from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.docker.engine.errors import EngineError, EngineGoneError
from pistage.agent.runtimes.docker.engine.process_end import has_seen_kill
from pistage.agent.runtimes.docker.engine.resource_exhaustion import retry_during_shortage
from pistage.agent.runtimes.docker.engine.tar_stream import without_padding
from pistage.agent.runtimes.docker.main_process import wait_for_engine
from pistage.agent.runtimes.docker.shell_exec import ShellExec
from pistage.agent.runtimes.supervisor.frames import SupervisorOrder, order
from pistage.agent.runtimes.supervisor.requests import start_arguments
from pistage.agent.runtimes.supervisor.trailer import TrailerReader, exit_of
from pistage.core.plans.plan import FailureClass

_POLL_S = 0.5
_STOPPING_S = 30.0
_NO_SPOOL = 125  # exit code of the wrapper if it could not start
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
    """A long-running container that runs several commands of a task, each through `docker exec`.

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
        self._lock = asyncio.Lock()
        self._container = ""
        self._config: dict[str, Any] = {}

    async def start(self, command: StepCommand) -> RunningCommand:
        """Start a command in the container, or reattach to it if the journal shows that it was already started."""
        note = f"exec:{command.key}"
        if (nonce := self._notebook.read(note)) is None:
            await self.opened()
        try:
            return await (self._start_new(command, note) if nonce is None else self._found(command, nonce))
        except EngineError as error:
            if await self._engine.status(self._container or self._name) == "running":
                raise
            raise ExecutionError(FailureClass.LOST, f"its container is gone: {error.message}") from None

    async def opened(self) -> str:
        """Return the id of the running container, creating and starting it if necessary."""
        async with self._lock:
            if not self._container:
                with self._timed():
                    await self._open()
        return self._container

    async def shell(self, command: StepCommand) -> ShellLauncher:
        container, user = await self.opened(), self._user(command)
        if command.secret_files:
            await secret_files.write_files(self._engine, container, command, user)
        pipes = await ShellExec.start(self._engine, container, user)
        return ShellLauncher(pipes=pipes, env={**command.env, **secret_paths(command)}, workdir=command.workdir)

    async def forget_secrets(self, command: StepCommand) -> None:
        """Remove the command's secret files from the container."""
        if self._container:
            await secret_files.remove_files(self._engine, self._container, command, self._user(command))

    async def _start_new(self, command: StepCommand, note: str) -> RunningCommand:
        if command.secret_files:
            await secret_files.write_files(self._engine, self._container, command, self._user(command))
        nonce = os.urandom(12).hex()
        self._notebook.write(note, nonce)
        await self._notebook.flush()  # otherwise a command could start twice in a container that survives a reboot
        stream, user = await self._launch(command, nonce), self._user(command)
        # A command with secrets does not start if the connection breaks before they have arrived.
        again = partial(self._launch, command, nonce) if command.has_secrets else None
        return ExecProcess(self._engine, self._container, command.key, nonce, user=user, relaunch=again, stream=stream)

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
        spec = policy.ContainerSpec(
            image="",
            entrypoint=(supervisor.PATH, "init"),
            command=(
                owner_of(user or self._config.get("User") for user in self._users),
                *workdirs,
                "--",
                *own,
            ),
            user="0",
            workdir="/",
        )
        container = await self._create(spec)
        if container is None or self._notebook.is_inherited:
            container = await self._inherited(container)
        else:
            await self._begin(container)
        self._container = container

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
        begun = (note.removeprefix("exec:").partition("-")[0] for note, _ in self._notebook.notes("exec:"))
        has_run = any(self._keys is None or key in self._keys for key in begun)
        status = known["State"]["Status"] if known else "gone"
        if known and status == "running":
            if self._notebook.read(_SUPERVISOR + self._name) != supervisor.version():
                # Another version created the container. The first one ran commands through a shell.
                await self._install(known["Id"], is_ready=known["Path"] != supervisor.PATH)
            return str(known["Id"])
        if known and status == "created" and not (has_run and fresh):
            await self._begin(known["Id"])
            return str(known["Id"])
        if known is None or fresh:
            reason = "its container was removed by something other than Pistage"
            raise ExecutionError(FailureClass.LOST, reason)
        raise _ContainerStoppedError(FailureClass.LOST, f"the container of context {self._context_id} is {status}")

    async def _launch(self, command: StepCommand, nonce: str) -> Stream:
        if command.archive:
            await self._engine.unpack(self._container, command.archive)
        words = container_argv(command, self._config.get("Entrypoint") or (), self._config.get("Cmd") or ())
        return await launch_exec(self._engine, self._container, command, words, nonce=nonce, user=self._user(command))

    def _user(self, command: StepCommand) -> str:
        return command.user or self._config.get("User") or ""


async def launch_exec(
    engine: Engine, container: str, command: StepCommand, words: Sequence[str], *, nonce: str, user: str
) -> Stream:
    """Run the command line `words` under the supervisor's wrapper, and return the stream for an `ExecProcess`."""
    env = {**command.env, **secret_paths(command)}
    if command.has_secrets:
        arguments = start_arguments(
            words, env, key=command.key, nonce=nonce, workdir=command.workdir, stdin=command.input
        )
        request = order(SupervisorOrder.EXEC, *arguments)
        pipes = await ShellExec.start(engine, container, user, words=("obey", command.key))
        command.launch.begin()
        try:
            await pipes.write(request)
        except BaseException:
            await pipes.close()
            raise
        return pipes.stream
    body = {
        "Cmd": [supervisor.PATH, "run", command.key, nonce, command.workdir, command.input or "/dev/null", *words],
        "Env": [f"{name}={value}" for name, value in env.items()],
        "User": user,
        "WorkingDir": "/",
        "AttachStdout": True,
        "AttachStderr": True,
    }
    exec_id = await engine.create_exec(container, body)
    command.launch.begin()
    return await engine.start_exec(exec_id)


def is_supervised_container(known: Mapping[str, Any]) -> bool:
    """Return whether a container's main process only keeps it alive for execs, given its inspect data."""
    words = [known["Path"], *known["Args"]]
    # Older versions used a shell as the main process.
    return words[:2] == [supervisor.PATH, "init"] or (words[0] == "/bin/sh" and words[3:4] == ["pistage"])


class ExecProcess:
    """Follows a command that runs through `docker exec`, in a container that several commands share."""

    def __init__(
        self,
        engine: Engine,
        container: str,
        key: str,
        nonce: str,
        *,
        user: str,
        relaunch: Callable[[], Awaitable[Stream]] | None = None,
        stream: Stream | None = None,
    ) -> None:
        self._engine = engine
        self.container = container
        self._key = key
        self._nonce = nonce
        self._user = user
        self._is_drained = False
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
            if isinstance(error, EngineGoneError) or not await self._has_stopped():
                raise
        return await self._read_stopped(sink)

    async def _is_starved(self) -> bool:
        """Return whether the wrapper has exited in a running container that has run out of memory.

        If files in memory fill the container, a kill frees nothing, and no helper can start.
        """
        known = await self._engine.inspect(self.container)
        if known is None or known["State"]["Status"] != "running" or not has_seen_kill(self._engine, known):
            return False
        execs = [await self._engine.exec_state(one) for one in known.get("ExecIDs") or ()]
        return not any(one and one["Running"] and self._key in one["ProcessConfig"]["arguments"] for one in execs)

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
        """Copy the command's live output from `docker exec` to `sink`, and return the exit status.

        The step supervisor reports the status in a marker at the end of both stdout and stderr. Return None if the
        connection ends before both markers have arrived.
        """
        stream, self._stream = self._stream, None
        assert stream is not None
        reader = TrailerReader(self._nonce, sink)
        try:
            while reader.exit is None and (message := await stream.read_out()) is not None:
                self._relaunch = None
                await reader.feed(message.stream, message.data)
        except OSError as error:
            raise EngineGoneError(str(error)) from None
        finally:
            await close(stream)
        return reader.exit

    async def _read_spool(self, sink: Sink) -> Exit:
        """Copy a command's saved output from files in the container to `sink`, and return the exit status.

        The stdout and stderr files are polled until both end with the exit status marker that the step supervisor
        appends.
        """
        while True:
            if not self._is_drained:
                await self._drain()
            reader = TrailerReader(self._nonce, sink)
            state = await self._read_once(reader)
            if reader.exit is not None:
                return reader.exit
            if state == _NOTHING_RUNS and self._relaunch is not None:
                # The agent stopped or lost its connection before the wrapper had the command, so that never ran.
                self._stream, self._relaunch = await self._relaunch(), None
                await self._listen(sink)
            elif state != _IS_RUNNING:
                return await self._untold(state, reader, sink)
            else:
                await asyncio.sleep(_POLL_S)

    async def _drain(self) -> None:
        """Start a helper process that discards the command's live output, so that unread pipes cannot block the
        command.

        From now on, the agent reads the output only from the copies that are saved to files in the container.
        """
        exec_id = await self._helper("drain", self._key, user=self._user)
        await self._read_all(await self._engine.start_exec(exec_id))
        self._is_drained = (await self._engine.exec_state(exec_id) or {}).get("ExitCode") == 0

    async def _read_all(self, stream: Stream) -> bytes:
        """Return the complete output of a helper exec, and close its stream."""
        text = b""
        try:
            while (message := await stream.read_out()) is not None:
                text += message.data
        finally:
            await close(stream)
        return text

    async def _read_once(self, reader: TrailerReader) -> int | None:
        word = os.urandom(12).hex()
        # The helper prints `word` first on each stream. `heads` has the part of it that has not arrived yet.
        heads = dict.fromkeys(reader.offsets, word.encode())
        exec_id = await self._helper("spool", self._key, *map(str, reader.offsets.values()), word)
        stream = await self._engine.start_exec(exec_id)
        try:
            while (message := await stream.read_out()) is not None:
                number, data = message.stream, message.data
                head = heads.get(number, word.encode())
                if not data.startswith(head) and not head.startswith(data):
                    raise _error_of(data)
                heads[number], data = head[len(data) :], data[len(head) :]
                await reader.feed(number, data)
        finally:
            await close(stream)
        return (await self._engine.exec_state(exec_id) or {}).get("ExitCode")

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
            raise ExecutionError(FailureClass.FAILURE, reason, exit_code=_NO_SPOOL)
        return Exit(code=137)

    async def _has_killed_for_memory(self, known: Mapping[str, Any]) -> bool:
        """Return whether the kernel has OOM-killed a process in the container since the command started.

        Evidence from outside counts only if the supervisor cannot tell, because it may be missing or concern an earlier
        command.
        """
        with contextlib.suppress(EngineError):
            exec_id = await self._helper("oom", self._key)
            await self._read_all(await self._engine.start_exec(exec_id))
            if (code := (await self._engine.exec_state(exec_id) or {}).get("ExitCode")) in {
                _HAS_KILLED,
                _HAS_NOT_KILLED,
            }:
                return bool(code == _HAS_KILLED)
        return has_seen_kill(self._engine, known)

    async def _helper(self, *words: str, user: str = "0") -> str:
        body = {"Cmd": [supervisor.PATH, *words], "User": user, "AttachStdout": True, "AttachStderr": True}
        return await self._engine.create_exec(self.container, body)

    async def signal(self, name: str) -> None:
        with contextlib.suppress(EngineGoneError, EngineError):
            await self._engine.detach_exec(await self._helper("tell", name, self._key))


def _error_of(said: bytes) -> ExecutionError | EngineGoneError:
    """Return the exception to raise when `docker exec` printed the engine's error message `said` instead of the
    expected output.

    If a step has deleted Pistage's step supervisor from the container, the result is a permanent `ExecutionError`,
    because no retry can succeed. Otherwise it is an `EngineGoneError`.
    """
    if supervisor.PATH.encode() in said and b"no such file" in said.lower():
        reason = f"a step has removed {supervisor.PATH}, which is needed to run commands in its container"
        return ExecutionError(FailureClass.FAILURE, f"{reason}; give the next step an 'image'")
    return EngineGoneError(f"the engine reported: {said[:200].decode('utf-8', 'replace')}")
