"""Runs a command as a container's main process and captures its output.

The agent attaches before the container starts. After a restart or a broken connection, it reads the engine's log
instead.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from pistage.agent.runtimes import supervisor
from pistage.agent.runtimes.common.cgroups import Cgroup, UsageMeter, resident_bytes
from pistage.agent.runtimes.common.contract import STDERR, STDOUT, ExecutionError, Exit, LaunchGate, Sink
from pistage.agent.runtimes.docker.container_log import ContainerLog, ReceivedOutput
from pistage.agent.runtimes.docker.engine.aiodocker_adapter import Stream
from pistage.agent.runtimes.docker.engine.attached import (
    AttachedOutput,
    close,
)
from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.docker.engine.errors import EngineError, EngineGoneError
from pistage.agent.runtimes.docker.engine.loglines import strip_timestamp
from pistage.agent.runtimes.docker.engine.process_end import process_end
from pistage.agent.runtimes.docker.failures import is_removed, removed_externally
from pistage.agent.runtimes.docker.inits import is_init, parse_init_error
from pistage.agent.runtimes.docker.open_files import main_program
from pistage.agent.runtimes.docker.output_loss import OutputLossCheck
from pistage.background import running
from pistage.core.backoff import BackoffDelay
from pistage.core.plans.plan import FailureClass
from pistage.core.usage import StepUsage
from pistage.value import replace

log = logging.getLogger(__name__)

ENGINE_RETURN_S = 30.0
_ENGINE_POLL_S = 0.5
#: How long to wait for a container to exit after its output has ended. If it keeps running, it has closed its output or
#: the connection broke.
_END_DELAY_S = 0.5
#: If the container keeps running, its log is read again after each wait. The wait grows up to this maximum.
_END_DELAY_MAX_S = 10.0
#: How long to wait for an engine outage to be detected after a container's connection breaks. In an outage, the
#: connection that monitors the engine breaks at the same time.
_OUTAGE_DETECTION_S = 0.25
#: If an attached client still receives output this long after an apparent outage, the engine did not really stop.
_OUTLIVED_S = 5.0
#: Not conclusive: a shell also returns these codes if it cannot run a program.
_NOT_STARTED_CODES = frozenset({126, 127})
_KILLED_CODES = frozenset({137, 143, 255})  # exit codes of containers that were running when their engine died


class MainProcess:
    """Streams the output and reports the exit of a command that is a Docker container's main process.

    The output comes from the attached `stream` while that works. If there is no stream, or it may have missed output,
    the engine's `log` of the container supplies the rest.

    `absences` is the number of engine outages that were recorded before the container started. They are ignored.

    A `sink` receives the output. If it `is_discarding`, it drops everything, so the engine's log need not be read.
    """

    def __init__(self, engine: Engine, log: ContainerLog, stream: Stream | None, *, absences: int = 0) -> None:
        self._engine = engine
        self.container = log.container
        self._log = log
        self._stream = stream
        self._has_process_ended = False  # whether the process had exited when the stream ended
        self._is_oom = False  # whether the kernel reported an OOM kill
        self._loss_check = OutputLossCheck(engine, log, is_inherited=stream is None)
        self._outages = _Outages(engine, log, earlier_count=absences)

    @classmethod
    async def start(
        cls, engine: Engine, log: ContainerLog, launch: LaunchGate, check: Callable[[], None] = lambda: None
    ) -> MainProcess:
        """Attach to the container, start it, and then call `check`, which may raise to fail the start."""
        container = log.container
        absences = engine.absence_count
        stream = await engine.attach(container)
        launch.begin()  # from here on, the command may be running, so a cancellation has to stop it
        try:
            await engine.start(container)
            check()
        except EngineError as error:
            await close(stream)
            raise EngineError(error.status, f"its container could not be started: {error.message}") from None
        except BaseException:
            await close(stream)
            raise
        return cls(engine, log, stream, absences=absences)

    async def ended(self, sink: Sink) -> Exit:
        """Copy all output to `sink` until the command exits. Return its exit code and resource usage."""
        meter = UsageMeter(ContainerUsage(self._engine, self.container).read)
        async with running(meter.watch()):
            ended = await self._follow(sink)
        return replace(ended, usage=meter.usage)

    async def _follow(self, sink: Sink) -> Exit:
        """Copy all output to `sink`, from the attached stream or else from the log, until the container exits."""
        was_attached = self._stream is not None
        is_stream_complete = await self._read_attached(sink)
        if was_attached and not is_stream_complete:
            # If an outage broke the stream, let the engine client record it first.
            await asyncio.sleep(_OUTAGE_DETECTION_S)
        # If the stream was complete and the process has ended, only the engine's report of the exit is missing. Wait
        # long for that report, instead of reading the log needlessly.
        is_exit_expected = is_stream_complete and self._has_process_ended
        backoff = BackoffDelay(_END_DELAY_MAX_S if is_exit_expected else _END_DELAY_S, _END_DELAY_MAX_S)
        while True:
            try:
                if is_stream_complete:
                    code = await self._exit_code_after_stream(backoff.delay_s)
                    if code is not None:
                        await self._loss_check.mark_possible_loss(sink, is_from_log=False)
                        return await self._exit(code)
                    is_stream_complete = False  # the container outlived its stream, so more output may follow
                code = await self._follow_log(sink, backoff.delay_s)
                if code is not None:
                    return await self._exit(code)
                backoff.increase()
            except EngineGoneError as gone:
                is_stream_complete = False
                await asyncio.sleep(_OUTAGE_DETECTION_S)
                self._outages.record_in_log()  # record the outage before waiting, in case the agent restarts
                await wait_for_engine(self._engine, gone)
            except EngineError as error:
                raise ExecutionError(FailureClass.LOST, f"its container is gone: {error.message}") from None

    async def _read_attached(self, sink: Sink) -> bool:
        """Copy the container's live output from `docker attach` to `sink`, and return whether all of it is known to
        have arrived.
        """
        stream, self._stream = self._stream, None
        if stream is None:
            return False
        self._outages.received = {STDOUT: ReceivedOutput(), STDERR: ReceivedOutput()}
        # `urgent` pauses the reading of other containers while the last output of an exited one is being read.
        attached = AttachedOutput(stream, self._engine.urgent)
        # Two jobs run beside the copying: `watch` buffers the remaining output as soon as the process exits, and `look`
        # monitors the reading speed. Either disconnects if the agent is too slow, and then sets `has_hung_up`.
        wait_for_exit = partial(process_end, self._engine, self.container, self._note_oom_kill)
        watched = attached.watch(wait_for_exit)
        is_whole = True
        try:
            async with running(attached.look(), watched):
                await self._copy_messages(attached, sink)
        except OSError, EngineGoneError:
            is_whole = False
        finally:
            await attached.close()
        self._has_process_ended = attached.has_process_ended
        self._loss_check.note_detached(attached)
        return is_whole and not attached.has_hung_up

    async def _copy_messages(self, attached: AttachedOutput, sink: Sink) -> None:
        while (message := await attached.read_out()) is not None:
            received = self._outages.received[message.stream]
            if not attached.has_hung_up:
                self._outages.dismiss_disproved(time.monotonic())
            await sink.write(message.stream, received.length, message.data)
            received.add(message.data)

    def _note_oom_kill(self) -> None:
        self._is_oom = True

    async def _exit_code_after_stream(self, wait_s: float) -> int | None:
        """Return the exit code if the attached stream ended because the container exited, and otherwise None.

        Docker reports an exit only after its log driver has caught up, which can take ten seconds.
        """
        code = await self._exit_code_within(wait_s)
        if code is not None:
            return code
        if await self._loss_check.has_exited_while_attached():
            return await self._engine.wait(self.container)
        return None

    async def _follow_log(self, sink: Sink, wait_s: float) -> int | None:
        """Copy the engine's log to `sink`. Return the exit code, or None if the container still runs `wait_s` later.

        The log contains all output from the start, and the sink skips what it already has. `ContainerLog.tell` streams
        the log, but may return before the exit. After the exit, `ContainerLog.complete` copies the rest.
        """
        self._outages.record_in_log()
        if not sink.is_discarding:
            await self._log.tell(sink)
        code = await self._exit_code_within(wait_s)
        if code is not None:
            if not sink.is_discarding:
                await self._log.complete(sink)
            await self._loss_check.mark_possible_loss(sink, is_from_log=True)
        return code

    async def _exit_code_within(self, wait_s: float) -> int | None:
        try:
            async with asyncio.timeout(wait_s):
                return await self._engine.wait(self.container)
        except TimeoutError:
            return None

    async def _exit(self, code: int) -> Exit:
        """Convert the engine's exit code. Raise `ExecutionError` if the command itself did not cause the exit."""
        if code in _KILLED_CODES and self._outages.has_any():
            raise ExecutionError(FailureClass.LOST, "the container was killed when the engine stopped")
        if code < 0:
            raise ExecutionError(FailureClass.LOST, "its container stopped, and the engine did not record an exit code")
        if code == 0:
            return Exit(code=code)
        if code in _NOT_STARTED_CODES:
            await self._raise_if_init_failed(code)
        state = (await self._engine.inspect(self.container) or {}).get("State") or {}
        if code in _KILLED_CODES and is_removed(state):
            raise removed_externally()
        return Exit(code=code, is_oom=self._is_oom or bool(state.get("OOMKilled")))

    async def _raise_if_init_failed(self, code: int) -> None:
        """Raise `ExecutionError` if the log's last line says that the container's init could not run the command."""
        async for _, message in self._engine.logs(self.container, is_following=False, tail=1):
            if (complaint := parse_init_error(strip_timestamp(message))) is not None:
                reason = f"its container could not be started: {complaint}"
                raise ExecutionError(FailureClass.FAILURE, reason, exit_code=code)

    async def signal(self, name: str) -> None:
        """Send a signal, such as "TERM", to all of the container's processes, or else to its main process."""
        with contextlib.suppress(EngineGoneError, EngineError):
            if name == "KILL" or not await self._try_to_signal_all(name):
                await self._engine.kill(self.container, f"SIG{name}")

    async def _try_to_signal_all(self, name: str) -> bool:
        """Send the signal `name` to every process in the container, and return True on success.

        Return False if the signal was not sent, for example because the image's own init program is responsible for
        forwarding signals.
        """
        inspected = await self._engine.inspect(self.container) or {"HostConfig": {}, "Path": ""}
        has_init = bool(inspected["HostConfig"].get("Init"))
        if not has_init and is_init(main_program(inspected)):
            return False
        # Copy the step supervisor into the container, and run it as root. Its command `tell` (supervisor/container.c)
        # signals all processes of a command. The last word says whether an init process runs above that command.
        words = [supervisor.PATH, "tell", name, "init" if has_init else ""]
        try:
            await self._engine.unpack(self.container, supervisor.archive(self._engine.architecture))
            await self._engine.detach_exec(await self._engine.create_exec(self.container, {"Cmd": words, "User": "0"}))
        except EngineError as error:
            log.debug("container=%s signaling only the main process: %s", self.container, error)
            return False
        return True


async def wait_for_engine(engine: Engine, gone: EngineGoneError) -> None:
    """Wait until the engine responds again. Raise `ExecutionError` (`lost`) after `ENGINE_RETURN_S`."""
    deadline = time.monotonic() + ENGINE_RETURN_S
    while time.monotonic() < deadline:
        await asyncio.sleep(_ENGINE_POLL_S)
        with contextlib.suppress(EngineGoneError, EngineError):
            await engine.json("GET", "version", versioned=False, timeout_s=5.0)
            return
    reason = f"the engine became unreachable and did not recover within {ENGINE_RETURN_S:g} s: {gone}"
    raise ExecutionError(FailureClass.LOST, reason)


class ContainerUsage:
    """Reads a container's CPU and memory usage from its cgroup, or else from the engine, whose data is up to a second
    old.
    """

    def __init__(self, engine: Engine, container: str) -> None:
        self._engine = engine
        self._container = container
        self._has_looked_for_cgroup = False
        self._cgroup: Cgroup | None = None

    async def read(self) -> StepUsage | None:
        """Return the container's total CPU time and current memory usage, or None if they are unavailable."""
        with suppress(OSError, KeyError, TypeError, ValueError, EngineError, EngineGoneError):
            if not self._has_looked_for_cgroup:
                self._has_looked_for_cgroup = True
                self._cgroup = await self._visible_cgroup()
            return self._cgroup.usage() if self._cgroup is not None else await self._fetch()
        return None

    async def _visible_cgroup(self) -> Cgroup | None:
        """Return the container's cgroup, or None if the agent cannot read it, as with an engine on another machine."""
        if self._engine.socket_path is None:
            return None
        inspected = await self._engine.inspect(self._container) or {}
        cgroup = Cgroup(int(inspected["State"]["Pid"]))
        # In another PID namespace, that id can belong to any process. A container's cgroup has its id in the path.
        is_of_container = self._container in cgroup.paths
        return cgroup if is_of_container and cgroup.usage() is not None else None

    async def _fetch(self) -> StepUsage:
        query = {"stream": "false", "one-shot": "true"}
        stats = await self._engine.json("GET", f"containers/{self._container}/stats", query=query)
        cpu_ns = int(stats["cpu_stats"]["cpu_usage"]["total_usage"])
        memory = stats["memory_stats"]
        # Podman gives no counters, only a total that includes the file cache in active use.
        memory_bytes = resident_bytes(memory["stats"]) if "stats" in memory else int(memory["usage"])
        return StepUsage(cpu_ms=cpu_ns // 1_000_000, memory_bytes=memory_bytes)


class _Outages:
    """The outages of the container engine since a container started. The engine's client calls them "absences"."""

    def __init__(self, engine: Engine, log: ContainerLog, *, earlier_count: int) -> None:
        self._engine = engine
        self._log = log
        self._earlier_count = earlier_count  # the outages before the container started
        self._handled_count = earlier_count  # those, and the later ones that were dismissed or recorded in the log
        self.received: dict[int, ReceivedOutput] = {}  # what arrived while attached, for stdout and stderr

    def dismiss_disproved(self, now: float) -> None:
        """Dismiss suspected outages of the container engine that the arrival of new output disproves.

        Call this when output arrives from the container. An outage is dismissed if it seemed to start at least
        `_OUTLIVED_S` seconds before `now`. Output after such a long time proves that the engine never stopped, and that
        only one connection broke.
        """
        while outages := self._engine.absences_after(self._handled_count):
            _, began_s = outages[0]
            if now - began_s < _OUTLIVED_S:
                return
            self._handled_count += 1

    def record_in_log(self) -> None:
        """Tell the log of each new outage, with the output that had arrived on the attached stream before it."""
        for at_ns, _ in self._engine.absences_after(self._handled_count):
            self._log.note_absence(at_ns, self.received)
            self.received = {}  # no client was attached when later outages started
        self._handled_count = self._engine.absence_count

    def has_any(self) -> bool:
        """Return whether the engine has had an outage since the container started."""
        return self._log.has_absences or self._engine.absence_count != self._earlier_count
