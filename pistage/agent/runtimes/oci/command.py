"""Runs a command in an OCI container exactly once, and reads its output.

The step supervisor (run.c) saves the output to files, and ends each with a marker that carries the exit status. The
files are in the container's directory on the host, so they outlive both the agent and the container. The connection to
the supervisor carries no output: it only signals new output and applies backpressure to the command.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import stat
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Final

from pistage.agent.runtimes.common.contract import STDERR, STDOUT, ExecutionError, Exit, Sink
from pistage.agent.runtimes.oci.container import OciContainer
from pistage.agent.runtimes.oci.machine import is_full
from pistage.agent.runtimes.oci.specification import HOME
from pistage.agent.runtimes.oci.supervisor_connection import LinkBrokenError, SocketLink
from pistage.agent.runtimes.supervisor.frames import SupervisorAnswer, SupervisorOrder, order
from pistage.agent.runtimes.supervisor.requests import start_arguments
from pistage.agent.runtimes.supervisor.trailer import TrailerReader, TrailerScanner
from pistage.core import limits
from pistage.core.plans.plan import FailureClass

_FILES: Final = {STDOUT: "out", STDERR: "err"}
_KILLED: Final = 137
_SIGNAL_S: Final = 5.0
_AGAIN_S: Final = 0.2
_TAIL_BYTES: Final = 4_096


class OciCommand:
    """Starts one command in an OCI container through the step supervisor, and follows the command.

    Implements `RunningCommand`. `key` is the command's id, and must be unique within the container. When the command
    exits, a marker with the exit status is appended to the output. The marker is derived from `salt`, which steps do
    not know, so a step cannot fake the marker.
    """

    def __init__(self, container: OciContainer, key: str, salt: str) -> None:
        self._container = container
        self._key = key
        self._nonce = hashlib.sha256(f"{salt}/{key}".encode()).hexdigest()[:24]
        self._link: SocketLink | None = None  # the connection that started the command
        self._is_killed = False
        self.container = container.id

    @property
    def has_spool(self) -> bool:
        """Return whether the command has been started, judged by whether the directory for its output files exists."""
        return os.path.lexists(self._container.home / self._key)

    async def start(
        self, words: Sequence[str], env: Mapping[str, str], *, workdir: str, stdin: str = "", before: Sequence[bytes]
    ) -> None:
        """Start the command unless it was already started.

        `before` contains encoded requests that the supervisor executes first, for example to write the command's files.
        """
        about = start_arguments(words, env, key=self._key, nonce=self._nonce, workdir=workdir, stdin=stdin)
        try:
            self._link = await self._linked(*before, order(SupervisorOrder.RUN, *about))
        except LinkBrokenError:
            if not self.has_spool:  # otherwise the command did start, and `ended` determines its result
                raise

    async def _linked(self, *orders: bytes) -> SocketLink:
        link = SocketLink(self._container.bundle)
        try:
            await link.ask(SupervisorAnswer.BEGUN, *orders)
        except BaseException:
            link.close()
            raise
        return link

    def let_go(self) -> None:
        """Close the connection through which the command was started. The command continues to run.

        Call this if the command's output will not be streamed.
        """
        if self._link is not None:
            self._link.close()
            self._link = None

    async def ended(self, sink: Sink) -> Exit:
        link, self._link = self._link, None
        with ExitStack() as stack:
            link = link or await self._watching()
            if link is not None:
                stack.callback(link.close)
            reader = TrailerReader(self._nonce, sink)
            spools = [stack.enter_context(closing(self._spool(one, at))) for one, at in reader.offsets.items()]
            may_print = link is not None
            while True:
                while any([await spool.has_fed(reader, sink) for spool in spools]):  # noqa: ASYNC110 - no sleep
                    await asyncio.sleep(0)  # yield to the event loop, in case the sink never blocks
                if reader.exit is not None:
                    return reader.exit
                if link is None or not may_print:
                    await reader.flush()
                    return await self._untold(has_spools=all(spool.is_open for spool in spools))
                may_print = await link.has_rung()

    async def _watching(self) -> SocketLink | None:
        """Open a connection on which the container notifies the agent whenever the command has new output.

        Retry until that succeeds. Return None if the container has stopped.
        """
        while True:
            with suppress(LinkBrokenError):
                return await self._linked(order(SupervisorOrder.WATCH, self._key))
            if not self._container.is_there:
                return None
            await asyncio.sleep(_AGAIN_S)  # the container is at its process limit

    async def _untold(self, *, has_spools: bool) -> Exit:
        """Determine how a command ended when the step supervisor did not report an exit status.

        The supervisor normally appends that status to the command's output. `has_spools` is whether the files with that
        output still exist. Raise `ExecutionError` if the command has no usable result, for example because the
        container stopped.
        """
        container = self._container
        is_oom, runs = container.has_killed_for_memory, await container.answers()
        if is_oom and has_spools:
            return Exit(code=_KILLED, is_oom=True)
        if not has_spools:
            if runs:
                raise ExecutionError(
                    FailureClass.FAILURE, f"a step has removed the contents of {HOME}", is_cut_off=True
                )
            reason = "its container was removed by something other than Pistage"
            raise ExecutionError(FailureClass.LOST, reason, is_cut_off=True)
        if not runs:
            raise ExecutionError(FailureClass.LOST, "its container stopped while the command was running")
        if is_full(container.home):
            reason = "the agent's disk has no space for its log: free space in data_dir, or let the step print less"
            raise ExecutionError(FailureClass.LOST, reason, is_cut_off=True)
        return Exit(code=_KILLED)

    def last_words(self, count: int) -> tuple[Exit | None, bytes]:
        """Return a command's exit status (None if there is none yet) and the end of its saved output.

        The output is about the last `count` bytes of stdout and of stderr. Use this method for a command whose output
        is not being streamed.
        """
        said, scanners = b"", {stream: TrailerScanner(self._nonce) for stream in _FILES}
        for stream, scanner in scanners.items():
            with closing(self._spool(stream, 0)) as spool:
                said += scanner.feed(spool.end(count))
        return scanners[STDOUT].exit, said

    def _spool(self, stream: int, offset: int) -> _Spool:
        return _Spool(self._container.home / self._key, stream, offset)

    async def signal(self, name: str) -> None:
        """Send a signal to the command. If a kill fails, as with a fork bomb, stop the whole container."""
        try:
            async with asyncio.timeout(_SIGNAL_S):
                await self._container.carry_out(order(SupervisorOrder.SIGNAL, name, self._key))
        except (ExecutionError, TimeoutError):
            is_told = False
        else:
            is_told = True
        if name == "KILL":
            if self._is_killed or not is_told:  # a second KILL means that the first did not stop the command
                with suppress(ExecutionError):
                    await self._container.stop()
            self._is_killed = True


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

    async def has_fed(self, reader: TrailerReader, sink: Sink) -> bool:
        """Pass the next chunk of the command's output file to `reader`, and return whether there was any new output."""
        if reader.scanners[self._stream].exit is not None or (file := self._opened()) is None:
            return False
        if sink.is_discarding:  # only the trailer matters
            self._read = max(self._read, os.fstat(file).st_size - _TAIL_BYTES)
        piece = os.pread(file, limits.FRAME_BYTES_MAX, self._read)
        self._read += len(piece)
        await reader.feed(self._stream, piece)
        return bool(piece)

    def end(self, count: int) -> bytes:
        """Return the last `count` bytes of the file in which this output stream is saved."""
        if (file := self._opened()) is None:
            return b""
        return os.pread(file, count, max(0, os.fstat(file).st_size - count))

    def _opened(self) -> int | None:
        if self._file is None:
            with suppress(OSError), ExitStack() as stack:
                flags = os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC
                stack.callback(os.close, directory := os.open(self._directory, flags | os.O_DIRECTORY))
                stack.callback(os.close, found := os.open(_FILES[self._stream], flags, dir_fd=directory))
                if stat.S_ISREG(os.fstat(found).st_mode):
                    self._file = os.open(f"/proc/self/fd/{found}", os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        return self._file

    def close(self) -> None:
        if self._file is not None:
            os.close(self._file)
