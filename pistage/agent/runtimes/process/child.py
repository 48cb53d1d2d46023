"""Runs commands as child processes of the agent."""

from __future__ import annotations

import asyncio
import errno
import fcntl
import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from pistage.agent.runtimes.common.contract import (
    SHORTAGE_ERRNOS,
    STDERR,
    STDOUT,
    ExecutionError,
    Exit,
    Sink,
    StepCommand,
)
from pistage.agent.runtimes.common.script_files import SCRIPT_ARGV
from pistage.agent.runtimes.process.guarded_child import GuardedProcess
from pistage.core import limits
from pistage.core.plans.plan import FailureClass
from pistage.value import Frozen, Hidden

_PIPE_BYTES = 64 * limits.KIB  # default capacity of a pipe
_WIDE_PIPE_BYTES = limits.FRAME_BYTES_MAX  # capacity after a pipe was found half full
#: A background process left by a command may hold the pipe open forever. Once the command has exited, this much silence
#: counts as the end of its output.
_DRAIN_S = 0.25
_CAUGHT_UP_S = 1.0  # after the exit, reading also stops once the sink has kept up with the output for this long
_LEFT_IN_PIPE_MAX = 4 * limits.MIB  # well above a pipe of the maximum size, and data read ahead
# Numbers of fields in /proc/PID/stat; see proc(5).
_FIRST_FIELD_AFTER_NAME = 3
_START_TIME_FIELD = 22
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


class ProcessSpec(Frozen):
    """The argv, complete environment and working directory of a child process.

    `depth` is the command's level in the new process tree. The level is 1 for a plain command, and higher if `argv`
    starts with a sandbox wrapper (see `GuardedProcess`). `script_file` is the content of the file for `SCRIPT_ARGV`.
    """

    argv: Sequence[str]
    env: Mapping[str, str]
    directory: Path
    depth: int = 1
    script_file: Hidden[str] = ""


class ChildProcess:
    """A command that runs as a child process of the agent, in its own session."""

    container = ""  # the `RunningCommand` protocol asks for a container's id, but a child process has none

    def __init__(self, process: GuardedProcess, pipes: Mapping[int, asyncio.StreamReader]) -> None:
        self._process = process
        self._pipes = pipes
        self._offsets = dict.fromkeys(pipes, 0)
        self._flooded: set[int] = set()  # pipes whose further output can only come from a leftover process
        self._being_written: set[int] = set()  # pipes whose latest chunk is still being written to the sink
        self._transports: dict[int, asyncio.BaseTransport] = {}

    @classmethod
    async def launch(cls, launch: ProcessSpec) -> ChildProcess:
        """Start the command. Raises ExecutionError on failure."""
        stdout_read, stdout_write = os.pipe2(os.O_CLOEXEC)
        stderr_read, stderr_write = os.pipe2(os.O_CLOEXEC)
        try:
            process = GuardedProcess(
                launch.argv,
                env=launch.env,
                directory=launch.directory,
                depth=launch.depth,
                script_file=launch.script_file,
                stdout=stdout_write,
                stderr=stderr_write,
            )
        except OSError as error:
            os.close(stdout_read)
            os.close(stderr_read)
            raise _not_started(launch, error.errno or 0) from None
        finally:
            os.close(stdout_write)
            os.close(stderr_write)
        child = cls(process, {stream: asyncio.StreamReader(limit=_PIPE_BYTES) for stream in (STDOUT, STDERR)})
        unconnected = {STDOUT: stdout_read, STDERR: stderr_read}  # once a pipe is connected, `child` closes it
        try:
            for stream in (STDOUT, STDERR):
                await child._connect(stream, unconnected.pop(stream))
            start_errno = await process.started()
            if start_errno:
                raise _not_started(launch, start_errno)
        except BaseException:  # no caller has a handle to stop it yet
            await child.kill()
            child.close()
            for read_end in unconnected.values():
                os.close(read_end)
            raise
        return child

    async def _connect(self, stream: int, read_end: int) -> None:
        loop = asyncio.get_running_loop()
        reader = self._pipes[stream]
        transport, _ = await loop.connect_read_pipe(
            lambda: asyncio.StreamReaderProtocol(reader), os.fdopen(read_end, "rb", buffering=0)
        )
        self._transports[stream] = transport

    async def ended(self, sink: Sink) -> Exit:
        try:
            async with asyncio.TaskGroup() as group:
                pumps = [group.create_task(self._pump(stream, sink)) for stream in self._pipes]
                code = await self._process.wait()
                await self._drain(pumps)
        except BaseExceptionGroup as errors:  # the sink rejected output, which the caller handles
            raise errors.exceptions[0] from None
        finally:
            self.close()
        return Exit(code=code, usage=self._process.usage)

    async def _drain(self, pumps: Sequence[asyncio.Task[None]]) -> None:
        """Read the output that is left in the stdout and stderr pipes after the command has exited.

        The `pumps` do the reading, and end when their pipes are closed. But a background process that the command has
        left may hold a pipe open forever, so reading also stops in three other cases:

        - Both pipes have been silent for `_DRAIN_S`.
        - The sink has kept up with the output for `_CAUGHT_UP_S`, so the command's own output has been read.
        - A pipe has delivered more since the exit than it can have held at the exit. This stops only that pipe.

        A write to the sink is never interrupted.
        """
        at_exit = dict(self._offsets)
        caught_up_s = 0.0
        while pending := [pump for pump in pumps if not pump.done()]:
            before = self._bytes_read()
            await asyncio.wait(pending, timeout=_DRAIN_S)
            is_silent = self._bytes_read() == before and not self._being_written
            caught_up_s = 0.0 if self._being_written else caught_up_s + _DRAIN_S
            self._flooded = {stream for stream, at in at_exit.items() if self._offsets[stream] - at > _LEFT_IN_PIPE_MAX}
            if is_silent or caught_up_s >= _CAUGHT_UP_S:
                for pump in pending:
                    pump.cancel()
                return

    def _bytes_read(self) -> int:
        return sum(self._offsets.values())

    async def _pump(self, stream: int, sink: Sink) -> None:
        is_wide = False
        while stream not in self._flooded:
            chunk = await self._pipes[stream].read(_WIDE_PIPE_BYTES)
            if not chunk:
                break
            if not is_wide and len(chunk) >= _PIPE_BYTES // 2:
                is_wide = True
                self._widen(stream)
            self._being_written.add(stream)
            await sink.write(stream, self._offsets[stream], chunk)
            self._being_written.discard(stream)
            self._offsets[stream] += len(chunk)

    def _widen(self, stream: int) -> None:
        """Enlarge the kernel buffer of a stdout or stderr pipe, so that the command and the agent wake each other less
        often.
        """
        if self._transports[stream].is_closing():  # the pipe was already read to its end
            return
        with suppress(OSError):  # the user's total pipe limit may be reached
            fcntl.fcntl(self._transports[stream].get_extra_info("pipe"), fcntl.F_SETPIPE_SZ, _WIDE_PIPE_BYTES)

    async def signal(self, name: str) -> None:
        if name == "KILL":
            await self.kill()
        else:
            self._process.stop()

    async def kill(self) -> None:
        """Kill all processes of the command, including background ones, and wait until they are gone.

        Their output can still be read.
        """
        await self._process.kill()

    def close(self) -> None:
        """Close the pipes; unread output is lost."""
        for transport in self._transports.values():
            transport.close()


def _not_started(launch: ProcessSpec, cause: int) -> ExecutionError:
    code = 127 if cause == errno.ENOENT else 126  # a shell's codes for "not found" and "cannot execute"
    reason = f"{launch.argv[0]!r} could not be started: {os.strerror(cause)}"
    return ExecutionError(
        FailureClass.LOST if cause in SHORTAGE_ERRNOS else FailureClass.FAILURE, reason, exit_code=code
    )


def argv_of(command: StepCommand) -> list[str]:
    """Return the argv to execute for `command`. A script also needs `ProcessSpec.script_file`."""
    if command.script is not None:
        return list(SCRIPT_ARGV)
    words = [*(command.entrypoint or ()), *(command.command or ())]
    # The shell only opens the input file, whose name Pistage chose, and executes the arguments unchanged.
    return ["/bin/sh", "-c", 'exec "$@" <"$0"', command.input, *words] if command.input else words


def started_at(pid: int) -> int:
    """Return a process's start time in clock ticks since boot, or 0 if it is gone.

    Together with the pid, this identifies the process.
    """
    try:
        text = Path(f"/proc/{pid}/stat").read_text(encoding="utf-8", errors="replace")
    except OSError:
        return 0
    # The command name is in parentheses and may contain anything, so fields are counted from its end.
    _, _, after_name = text.rpartition(")")
    return int(after_name.split()[_START_TIME_FIELD - _FIRST_FIELD_AFTER_NAME])
