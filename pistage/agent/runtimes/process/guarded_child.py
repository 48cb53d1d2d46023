"""A child process that a guard (guard.c) kills, with all its descendants, when the agent exits.

The guard is the command's parent process and communicates with the agent over a socket. If the agent is killed, the
kernel closes the agent's end of the socket, and the guard kills all its descendants.

The agent sends one byte per order: `T` to terminate and `K` to kill. The guard sends two lines: first the errno of the
start (0 for success), and later the exit code with the resource usage.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from pistage import platforms
from pistage.agent.runtimes import supervisor
from pistage.agent.runtimes.supervisor.trailer import exit_in
from pistage.core.usage import StepUsage

_NO_ERROR = 0  # the errno of a successful start
_KILLED_EXIT_CODE = 137  # 128 + SIGKILL


class GuardedProcess:
    """A command that runs under a guard, a parent process that kills it and its descendants if the agent exits.

    The constructor raises OSError if the working directory does not exist. Other startup failures are returned by
    `started`. `depth` is how many levels below the guard the command is in the process tree: 1, or more if a sandbox
    wraps it. The command can read `script_file` from a file in memory, as descriptor 9.
    """

    def __init__(
        self,
        argv: Sequence[str],
        *,
        env: Mapping[str, str],
        directory: Path,
        stdout: int,
        stderr: int,
        depth: int = 1,
        script_file: str = "",
    ) -> None:
        self._socket, theirs = socket.socketpair()
        try:
            words = [str(supervisor.of_this_machine()), "guard", str(theirs.fileno()), str(depth), *argv]
            with _file_in_memory(script_file) as stdin:
                self._popen = subprocess.Popen(
                    words, stdin=stdin, stdout=stdout, stderr=stderr, env=env, cwd=directory, pass_fds=[theirs.fileno()]
                )
        except BaseException:
            self._socket.close()
            raise
        finally:
            theirs.close()
        self._socket.setblocking(False)
        self._loop = asyncio.get_running_loop()
        self._received = b""
        self.usage: StepUsage | None = None  # the command's resource usage, set when it exits
        self._started: asyncio.Future[int] = self._loop.create_future()
        self._ended: asyncio.Future[int] = self._loop.create_future()
        self._gone: asyncio.Future[None] = self._loop.create_future()
        self._loop.add_reader(self._socket, self._read_reports)

    @property
    def returncode(self) -> int | None:
        """Return the command's exit code, or None while it is running."""
        return self._ended.result() if self._ended.done() else None

    async def started(self) -> int:
        """Wait until the command is running. Return 0, or the errno if it could not be started."""
        await asyncio.wait([self._started])
        return self._started.result()

    async def wait(self) -> int:
        """Wait until the command exits, and return its exit code, or 128 + n if signal n killed it.

        Further calls return the same code.
        """
        await asyncio.wait([self._ended])
        return self._ended.result()

    def stop(self) -> None:
        """Send SIGTERM to all processes of the command."""
        self._order(b"T")

    async def kill(self) -> None:
        """Kill all processes of the command, including background ones, and wait until they are gone."""
        self._order(b"K")
        await asyncio.wait([self._gone])

    def _order(self, order: bytes) -> None:
        with contextlib.suppress(OSError):  # the guard is gone
            self._socket.send(order)

    def _read_reports(self) -> None:
        with contextlib.suppress(BlockingIOError, InterruptedError):
            try:
                received = self._socket.recv(64)
            except ConnectionError:
                received = b""
            self._received += received
            self._deliver_reports()
            has_guard_exited = not received
            if has_guard_exited:
                self._on_guard_exit()

    def _deliver_reports(self) -> None:
        """Resolve `_started` with the guard's first line and `_ended` with its second, once each line is complete."""
        *complete_lines, _incomplete_line = self._received.split(b"\n")
        for future, line in zip((self._started, self._ended), complete_lines, strict=False):
            if not future.done():
                report = exit_in(line)  # for the first line, `code` is the errno
                self.usage = report.usage
                future.set_result(report.code)

    def _on_guard_exit(self) -> None:
        """Close the socket and wake all waiters once the guard has exited.

        At that point the command and its descendants are gone too. If the guard was killed before it could report, the
        command counts as started and then killed.
        """
        self._loop.remove_reader(self._socket)
        self._socket.close()
        self._popen.wait()
        if not self._started.done():
            self._started.set_result(_NO_ERROR)
        if not self._ended.done():
            self._ended.set_result(_KILLED_EXIT_CODE)
        self._gone.set_result(None)


@contextlib.contextmanager
def _file_in_memory(text: str) -> Iterator[int]:
    """Yield the descriptor of a file without a name that holds `text`, or `DEVNULL` if the text is empty."""
    if not text:
        yield subprocess.DEVNULL
        return
    with platforms.open_memory_file("step") as file:
        file.write(os.fsencode(text))
        file.flush()
        yield file.fileno()
