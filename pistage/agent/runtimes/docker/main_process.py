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
from datetime import datetime
from functools import partial

from pistage.agent.runtimes import supervisor
from pistage.agent.runtimes.common.cgroups import Cgroup, UsageMeter, resident_bytes
from pistage.agent.runtimes.common.contract import STDERR, STDOUT, ExecutionError, Exit, LaunchGate, Sink
from pistage.agent.runtimes.docker.container_log import ContainerLog, ReceivedOutput
from pistage.agent.runtimes.docker.engine.aiodocker_adapter import Stream
from pistage.agent.runtimes.docker.engine.attached import (
    BLOCKING_BYTES,
    DRAINS_PIPES,
    OUTPUT_GRACE_S,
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
_NOTICE_S = 0.25
#: If an attached client still receives output this long after an apparent outage, the engine did not really stop.
_OUTLIVED_S = 5.0
_NOT_STARTED = frozenset({126, 127})  # not conclusive: a shell also returns these codes if it cannot run a program
_KILLED = frozenset({137, 143, 255})  # exit codes of containers that were running when their engine died


class MainProcess:
    """Streams the output and reports the exit of a command that is a Docker container's main process.

    The output comes from the attached `stream` while that works. If there is no stream, or it may have missed output,
    the engine's `log` of the container supplies the rest.

    An "absence" is an outage of the container engine. `absences` is the number of outages that were recorded before the
    container started. Those earlier outages are ignored.

    The last output can be lost in this way:

    1. The agent reads slowly. Once it lags by `BLOCKING_BYTES`, the engine stops reading the container's pipes.
    2. The container exits. `OUTPUT_GRACE_S` later, Docker before 24.0 closes the pipes and discards their contents.

    `_safe_ns` is when the agent had read enough or disconnected, so that it could no longer block the pipes. If that
    was too late, `_mark_possible_loss` may mark a gap in the step's log.

    A `sink` receives the output. If it `is_discarding`, it drops everything, so the engine's log need not be read.
    """

    def __init__(self, engine: Engine, log: ContainerLog, stream: Stream | None, *, absences: int = 0) -> None:
        self._engine = engine
        self.container = log.container
        self._log = log
        self._stream = stream
        self._received: dict[int, ReceivedOutput] = {}  # what arrived while attached, for stdout and stderr
        self._has_process_ended = False  # whether the process had exited when the stream ended
        self._is_oom = False  # whether the kernel reported an OOM kill
        self._is_inherited = stream is None  # an earlier agent process started the container, and was attached to it
        # An earlier agent process has exited by now, so it blocks nothing. `_read_attached` updates this time.
        self._safe_ns = time.time_ns()
        self._was_behind = False  # whether slow reading may have been blocking the engine at `_safe_ns`
        self._absences_at_start = absences  # never changes; a higher count at the exit means that there was an outage
        self._absences_handled = absences  # how many outages have been ignored, dismissed or passed to the log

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
            await asyncio.sleep(_NOTICE_S)  # if an outage broke the stream, let the engine client record it first
        # If the stream was complete and the process has ended, only the engine's report of the exit is missing. Wait
        # long for that report, instead of reading the log needlessly.
        is_exit_expected = is_stream_complete and self._has_process_ended
        backoff = BackoffDelay(_END_DELAY_MAX_S if is_exit_expected else _END_DELAY_S, _END_DELAY_MAX_S)
        while True:
            try:
                if is_stream_complete:
                    code = await self._end_with_stream(backoff.delay_s)
                    if code is not None:
                        await self._mark_possible_loss(sink, is_from_log=False)
                        return await self._exit(code)
                    is_stream_complete = False  # the container outlived its stream, so more output may follow
                code = await self._follow_log(sink, backoff.delay_s)
                if code is not None:
                    return await self._exit(code)
                backoff.increase()
            except EngineGoneError as gone:
                is_stream_complete = False
                await asyncio.sleep(_NOTICE_S)
                self._note_absences()  # record the outage before waiting, in case the agent restarts
                await wait_for_engine(self._engine, gone)
            except EngineError as error:
                raise ExecutionError(FailureClass.LOST, f"its container is gone: {error.message}") from None

    async def _follow_log(self, sink: Sink, wait_s: float) -> int | None:
        """Copy the engine's log to `sink`. Return the exit code, or None if the container still runs `wait_s` later.

        The log contains all output from the start, and the sink skips what it already has. `ContainerLog.tell` streams
        the log, but may return before the exit. After the exit, `ContainerLog.complete` copies the rest.
        """
        self._note_absences()
        if not sink.is_discarding:
            await self._log.tell(sink)
        code = await self._exit_code_within(wait_s)
        if code is not None:
            if not sink.is_discarding:
                await self._log.complete(sink)
            await self._mark_possible_loss(sink, is_from_log=True)
        return code

    async def _read_attached(self, sink: Sink) -> bool:
        """Copy the container's live output from `docker attach` to `sink`, and return whether all of it is known to
        have arrived.
        """
        stream, self._stream = self._stream, None
        if stream is None:
            return False
        self._received = {STDOUT: ReceivedOutput(), STDERR: ReceivedOutput()}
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
        except (OSError, EngineGoneError):
            is_whole = False
        finally:
            await attached.close()
        self._has_process_ended = attached.has_process_ended
        self._safe_ns = attached.safe_ns
        self._was_behind = attached.was_behind
        return is_whole and not attached.has_hung_up

    async def _copy_messages(self, attached: AttachedOutput, sink: Sink) -> None:
        while (message := await attached.read_out()) is not None:
            received = self._received[message.stream]
            if not attached.has_hung_up:
                self._dismiss_false_absences(time.monotonic())
            await sink.write(message.stream, received.length, message.data)
            received.add(message.data)

    async def _mark_possible_loss(self, sink: Sink, *, is_from_log: bool) -> None:
        """Mark a gap at the end of the step's log if the engine may have discarded the last output.

        An older engine closes the container's pipes shortly after the exit, even if a slow agent or a slow log driver
        is blocking them. Every engine closes the log a little later, even if the log driver has not finished.
        """
        longest_bytes = max(map(sink.length_of, (STDOUT, STDERR)))
        # From the API version `DRAINS_PIPES` on, the engine waits until the pipes are empty.
        could_block = longest_bytes > BLOCKING_BYTES and self._engine.api_version < DRAINS_PIPES
        if sink.is_discarding or not (could_block or is_from_log):
            return
        if await self._may_have_lost_output(could_block=could_block, is_from_log=is_from_log):
            for number in (STDOUT, STDERR):
                await sink.note_gap(number, sink.length_of(number))

    async def _may_have_lost_output(self, *, could_block: bool, is_from_log: bool) -> bool:
        """Return whether the engine may have discarded the container's last output.

        `could_block` means that there was enough output to block the pipes, on an engine that closes blocked pipes.
        `is_from_log` means that the end of the output came from the engine's log, and not from the attached stream.

        There are three possible causes: this agent process read too slowly, an earlier one did, or the log driver
        lagged. The first was recorded while reading. The other two show only as late timestamps in the engine's log.
        """
        finished_s = await self._finished_s()
        reading_lag_s = await self._safe_s() - finished_s  # how long after the exit the agent stopped being an obstacle
        was_read_late = reading_lag_s > OUTPUT_GRACE_S
        may_have_closed_pipes = was_read_late and could_block  # the engine may have given up waiting for the agent
        if may_have_closed_pipes and self._was_behind:
            return True  # this agent process blocked the pipes
        if not _is_known_time(finished_s):
            return False  # the remaining checks need the time of the exit
        was_streamed_in_time = not (was_read_late or is_from_log)
        if was_streamed_in_time:
            return False
        if may_have_closed_pipes and self._is_inherited:
            return await self._log.may_have_been_blocked(finished_s)  # by an earlier process, or by the log driver
        return await self._log.may_be_truncated(finished_s, could_block=could_block)

    async def _finished_s(self) -> float:
        """Return when the container exited, on the engine's clock. Check the result with `_is_known_time`."""
        inspected = await self._engine.inspect(self.container) or {}
        try:
            return datetime.fromisoformat(inspected["State"]["FinishedAt"]).timestamp()
        except (KeyError, ValueError):
            return 0.0

    async def _safe_s(self) -> float:
        """Return since when no agent process has been blocking the container's pipes, on the engine's clock."""
        return (self._safe_ns + await self._engine.clock_ahead_ns()) / 1e9

    def _note_oom_kill(self) -> None:
        self._is_oom = True

    def _dismiss_false_absences(self, now: float) -> None:
        """Dismiss suspected outages of the container engine that the arrival of new output disproves.

        Call this when output arrives from the container. An outage is dismissed if it seemed to start at least
        `_OUTLIVED_S` seconds before `now`. Output after such a long time proves that the engine never stopped, and that
        only one connection broke.
        """
        while absences := self._engine.absences_after(self._absences_handled):
            _, began_s = absences[0]
            if now - began_s < _OUTLIVED_S:
                return
            self._absences_handled += 1

    def _note_absences(self) -> None:
        """Tell the log of each new outage, with the output that had arrived on the attached stream before it."""
        for at_ns, _ in self._engine.absences_after(self._absences_handled):
            self._log.note_absence(at_ns, self._received)
            self._received = {}  # no client was attached when later outages started
        self._absences_handled = self._engine.absence_count

    async def _end_with_stream(self, wait_s: float) -> int | None:
        """Return the exit code if the attached stream ended because the container exited, and otherwise None.

        Docker reports an exit only after its log driver has caught up, which can take ten seconds.
        """
        code = await self._exit_code_within(wait_s)
        if code is not None:
            return code
        finished_s = await self._finished_s()
        # The agent was attached at least until `_safe_s`.
        has_exited_while_attached = _is_known_time(finished_s) and finished_s <= await self._safe_s()
        if has_exited_while_attached:
            return await self._engine.wait(self.container)
        return None

    async def _exit_code_within(self, wait_s: float) -> int | None:
        try:
            async with asyncio.timeout(wait_s):
                return await self._engine.wait(self.container)
        except TimeoutError:
            return None

    async def _exit(self, code: int) -> Exit:
        """Convert the engine's exit code. Raise `ExecutionError` if the command itself did not cause the exit."""
        if code in _KILLED and self._has_seen_outage():
            raise ExecutionError(FailureClass.LOST, "the container was killed when the engine stopped")
        if code < 0:
            raise ExecutionError(FailureClass.LOST, "its container stopped, and the engine did not record an exit code")
        if code == 0:
            return Exit(code=code)
        if code in _NOT_STARTED:
            await self._raise_if_init_failed(code)
        state = (await self._engine.inspect(self.container) or {}).get("State") or {}
        if code in _KILLED and is_removed(state):
            raise removed_externally()
        return Exit(code=code, is_oom=self._is_oom or bool(state.get("OOMKilled")))

    def _has_seen_outage(self) -> bool:
        """Return whether the engine has had an outage since the container started."""
        return self._log.has_absences or self._engine.absence_count != self._absences_at_start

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


def _is_known_time(finished_s: float) -> bool:
    """Return whether `_finished_s` found an exit time. Its result is zero or negative if the engine has none."""
    return finished_s > 0
