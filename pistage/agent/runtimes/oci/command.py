"""Starts commands in an OCI container, and reads their output.

The step supervisor (run.c) saves the output to files, and ends each with a marker that carries the exit status. The
files are in the container's directory on the host, so they outlive both the agent and the container. The connection to
the supervisor carries no output: it only signals new output and applies backpressure to the command.

These files are called spools, the marker is the trailer, and the connection is a link. A request to the supervisor is
an order. A command's `key` names the directory of its spools.
"""

from __future__ import annotations

import asyncio
import os
import stat
from abc import abstractmethod
from collections.abc import Sequence
from contextlib import ExitStack, closing, nullcontext, suppress
from pathlib import Path
from typing import Final

from pistage.agent.runtimes.common.contract import STDERR, STDOUT, ExecutionError, Exit, LaunchGate, Sink
from pistage.agent.runtimes.oci.machine import OciMachine, is_full
from pistage.agent.runtimes.oci.specification import HOME
from pistage.agent.runtimes.oci.supervisor_connection import LinkBrokenError, OciLink, is_listening
from pistage.agent.runtimes.supervisor.command import OOM_EXIT, CommandFrames, SupervisedCommand, SupervisedContainer
from pistage.agent.runtimes.supervisor.connection import SupervisorLink
from pistage.agent.runtimes.supervisor.frames import SupervisorAnswer, SupervisorFrame, SupervisorOrder, order
from pistage.agent.runtimes.supervisor.trailer import TrailerReader, TrailerScanner
from pistage.core import limits
from pistage.core.plans.plan import FailureClass

_FILES: Final = {STDOUT: "out", STDERR: "err"}
_SIGKILL_EXIT_CODE: Final = 137
_SIGNAL_S: Final = 5.0
_RETRY_S: Final = 0.2
_TAIL_BYTES: Final = 4_096


class OciSupervisor(SupervisedContainer):
    """The supervisor of the container whose directory is `bundle`. `OciContainer` adds the container's lifecycle."""

    broken = LinkBrokenError  # the error after which the base class tries to recover the connection

    def __init__(self, machine: OciMachine, bundle: Path) -> None:
        self._machine = machine
        self.bundle = bundle
        self.home = bundle / "home"  # mounted in the container as the supervisor's directory
        self._killed: set[str] = set()  # keys of the commands that have already been sent a KILL

    @abstractmethod
    async def stop(self) -> None: ...

    async def connect(self) -> SupervisorLink:
        return OciLink(self.bundle)

    @property
    def is_there(self) -> bool:
        """Return whether the container is running, starting, or has only just exited."""
        return is_listening(self.bundle)

    async def answers(self) -> bool:
        """Return whether the container's supervisor responds, waiting for it if it is still starting."""
        try:
            await self.carry_out()  # without orders, this only pings the supervisor
        except LinkBrokenError:
            return False
        return True

    @property
    def has_killed_for_memory(self) -> bool:
        """Return whether the OOM killer has killed a process in the container. Only known while it runs."""
        groups = self._machine.host.groups
        return groups is not None and groups.has_killed(self.id)

    def has_spool(self, key: str) -> bool:
        """Return whether a command has been started."""
        return os.path.lexists(self.home / key)

    async def launch(self, key: str, about: Sequence[object], before: bytes, gate: LaunchGate) -> SupervisorLink | None:
        """Send the orders `before`, then start the command whose arguments for the supervisor are `about`.

        Return the link on which the supervisor signals new output. Return None if the link broke but the command has
        started anyway; `follow` then opens a new link.
        """
        gate.begin()  # from now on the command may be running, so a cancellation has to stop it
        try:
            return await self._watch(before, order(SupervisorOrder.RUN, *about))
        except LinkBrokenError:
            if not self.has_spool(key):
                raise
        return None

    async def _watch(self, *orders: bytes) -> SupervisorLink:
        """Send `orders` on a new link, and return the link once the supervisor confirms that the command has begun."""
        link = await self.connect()
        confirmation = link.ask(SupervisorAnswer.BEGUN, *orders)
        return await link.kept_after(confirmation)  # awaits the confirmation, and closes the link if that fails

    async def follow(self, key: str, link: SupervisorLink | None, reader: TrailerReader) -> CommandFrames:
        """Yield a command's output from the offsets of `reader`, until the link has closed and the spools are read.

        The last frame is `GONE`, which means that all output has been read, or `UNKNOWN` if a spool is missing.
        """
        while link is None and self.is_there:
            try:
                link = await self._watch(order(SupervisorOrder.WATCH, key))
            except LinkBrokenError:
                await asyncio.sleep(_RETRY_S)  # the container is at its process limit
        with link or nullcontext(), ExitStack() as stack:
            spools = [
                stack.enter_context(closing(_Spool(self.home / key, stream, offset)))
                for stream, offset in reader.offsets.items()
            ]
            while True:
                next_frames = (spool.next(reader) for spool in spools)
                frames = [frame for frame in next_frames if frame]
                if frames:
                    for found in frames:
                        yield found
                        await asyncio.sleep(0)  # let other tasks run, in case the sink never blocks
                elif link:
                    wakeup = await link.read()  # waits for new output
                    if not wakeup:
                        link = None  # the supervisor's process for this command has exited; read the spools once more
                else:
                    break
            has_spools = all(spool.is_open for spool in spools)
        yield SupervisorFrame(SupervisorAnswer.GONE if has_spools else SupervisorAnswer.UNKNOWN, b"")

    async def diagnose(self, command: SupervisedCommand, last: SupervisorFrame, sink: Sink) -> Exit:
        """Explain why a command's output ended without an exit status: return a status, or raise `ExecutionError`."""
        is_oom = self.has_killed_for_memory
        is_running = await self.answers()
        has_spools = last.kind is SupervisorAnswer.GONE
        if is_oom and has_spools:
            return OOM_EXIT
        if not has_spools:
            if is_running:
                raise ExecutionError(
                    FailureClass.FAILURE, f"a step has removed the contents of {HOME}", is_cut_off=True
                )
            reason = "its container was removed by something other than Pistage"
            raise ExecutionError(FailureClass.LOST, reason, is_cut_off=True)
        if not is_running:
            raise ExecutionError(FailureClass.LOST, "its container stopped while the command was running")
        if is_full(self.home):
            reason = "the agent's disk has no space for its log: free space in data_dir, or let the step print less"
            raise ExecutionError(FailureClass.LOST, reason, is_cut_off=True)
        # The container and the spools are intact, but no trailer was written. Report the command as killed.
        return Exit(code=_SIGKILL_EXIT_CODE)

    def last_words(self, command: SupervisedCommand, count: int) -> tuple[Exit | None, bytes]:
        """Return a command's exit status (None if there is none yet) and the end of its saved output.

        The output is about the last `count` bytes of stdout and of stderr. Use this method for a command whose output
        is not being streamed.
        """
        output = b""
        scanners = {stream: TrailerScanner(command.nonce) for stream in _FILES}
        for stream, scanner in scanners.items():
            with closing(_Spool(self.home / command.key, stream, 0)) as spool:
                output += scanner.feed(spool.end(count))
        return scanners[STDOUT].exit, output

    async def signal(self, key: str, name: str) -> None:
        """Send a signal to the command. If a kill fails, as with a fork bomb, stop the whole container."""
        try:
            async with asyncio.timeout(_SIGNAL_S):
                await self.carry_out(order(SupervisorOrder.SIGNAL, name, key))
        except ExecutionError, TimeoutError:
            is_delivered = False
        else:
            is_delivered = True
        if name == "KILL":
            if key in self._killed or not is_delivered:  # a second KILL means that the first did not stop the command
                with suppress(ExecutionError):
                    await self.stop()
            self._killed.add(key)


class _Spool:
    """Reads the file in which a command's stdout or stderr is saved, starting at `offset`.

    A step could replace the file with something else, so it is opened only if it is a regular file.
    """

    def __init__(self, directory: Path, stream: int, offset: int) -> None:
        self._directory = directory
        self._stream = stream
        self._read = offset
        self._file: int | None = None

    @property
    def is_open(self) -> bool:
        return self._file is not None

    def next(self, reader: TrailerReader) -> SupervisorFrame | None:
        """Return the next chunk for `reader`, if there is new output."""
        if reader.scanners[self._stream].exit is not None:
            return None
        file = self._opened()
        if file is None:
            return None
        if reader.sink.is_discarding:  # only the trailer matters
            self._read = max(self._read, os.fstat(file).st_size - _TAIL_BYTES)
        piece = os.pread(file, limits.FRAME_BYTES_MAX, self._read)
        self._read += len(piece)
        if not piece:
            return None
        kind = SupervisorAnswer(str(self._stream))  # "1" is STDOUT, and "2" is STDERR
        return SupervisorFrame(kind, piece)

    def end(self, count: int) -> bytes:
        """Return the last `count` bytes of the file in which this output stream is saved."""
        file = self._opened()
        if file is None:
            return b""
        return os.pread(file, count, max(0, os.fstat(file).st_size - count))

    def _opened(self) -> int | None:
        """Return the spool's descriptor, opening it if necessary, or None if it is missing or not a regular file.

        `O_PATH` pins the file without opening a device or FIFO. Reopening it through /proc gives the checked file, even
        if a step has replaced it since.
        """
        if self._file is None:
            with suppress(OSError), ExitStack() as stack:
                flags = os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC
                directory = os.open(self._directory, flags | os.O_DIRECTORY)
                stack.callback(os.close, directory)
                found = os.open(_FILES[self._stream], flags, dir_fd=directory)
                stack.callback(os.close, found)
                if stat.S_ISREG(os.fstat(found).st_mode):
                    self._file = os.open(f"/proc/self/fd/{found}", os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        return self._file

    def close(self) -> None:
        if self._file is not None:
            os.close(self._file)
