"""Attaches this process's standard streams, terminal and signals to a debug shell in a step.

The streams are shared with other processes, so they are never set to non-blocking mode. Instead, each is read or
written only when it is ready. Windows cannot poll them: see `windows_console`.
"""

from __future__ import annotations

import asyncio
import os
import re
import select
import signal
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Final

from pistage.background import running, wait_at_most
from pistage.cli.screen import stdio, terminal, windows_console
from pistage.platforms import IS_WINDOWS, signals_named

if sys.platform != "win32":
    lazy import termios
    lazy import tty

if TYPE_CHECKING:
    from pistage.client import Client
    from pistage.client.shells.session import ShellSession

_STDIN: Final = 0
_STDOUT: Final = 1
_READ_BYTES: Final = 65_536
_RECHECK_S: Final = 0.1
#: Resets the terminal modes that a killed program may have left set: alternate screen, cursor, cursor keys, mouse
#: reporting, bracketed paste and colours.
_RESET: Final = b"\x1b[?1047l\x1b[?25h\x1b[?1l\x1b[?1000l\x1b[?1002l\x1b[?1003l\x1b[?1006l\x1b[?2004l\x1b[0m\r\n"


class ShellAttachment:
    """Connects the user's terminal to a debug shell in a task.

    `title` is the task's display name, for the message that is printed when the shell opens.
    """

    def __init__(self, title: str, *, has_terminal: bool) -> None:
        self._title = title
        self._has_terminal = has_terminal

    def run(self, client: Client, run_id: str, task: str, command: Sequence[str], step: str | None) -> int:
        """Run the shell until it exits, and return its exit code. Raise KeyboardInterrupt on a termination signal."""
        try:
            return asyncio.run(self._run(client, run_id, task, command, step))
        except asyncio.CancelledError:
            raise KeyboardInterrupt from None

    async def _run(self, client: Client, run_id: str, task: str, command: Sequence[str], step: str | None) -> int:
        # The request blocks the event loop, so Ctrl-C must raise directly instead of cancelling the task.
        if signal.getsignal(signal.SIGINT) != signal.SIG_IGN:
            signal.signal(signal.SIGINT, signal.default_int_handler)
        name = _terminal_type()
        size = _size() if self._has_terminal else None
        async with client.open_shell(run_id, task, command, step=step, size=size, terminal=name) as shell:
            if not IS_WINDOWS:  # on Windows, the signal handlers raise KeyboardInterrupt instead
                _cancel_at_signals()
            if self._has_terminal and not command:
                self._greet(shell)
            if self._has_terminal:
                await _relay_terminal(shell)
            else:
                await _relay_pipes(shell)
        assert shell.exit_code is not None, "the shell's output has ended"
        return shell.exit_code

    def _greet(self, shell: ShellSession) -> None:
        about = shell.about
        where = f"{self._title}, step {about['step']} ({about['step_name']}), on {about['agent_name']}"
        stdio.print_message(terminal.one_line(f"a shell in {where}; `exit` ends it"))
        if about["runtime"] == "host":
            stdio.print_message(
                "note: this is not a container: the shell runs as the agent's user on the agent's machine",
                fg="yellow",
                bold=True,
            )


def _terminal_type() -> str:
    """Return $TERM if it is a plausible name, and otherwise "xterm"."""
    name = os.environ.get("TERM", "")
    return name if re.fullmatch(r"[A-Za-z0-9._+-]{1,64}", name) else "xterm"


async def _relay_terminal(shell: ShellSession) -> None:
    """Pass keys and window sizes to the shell, and print its output, until the output ends."""
    with _raw_terminal():
        async with running(_pass_input(shell, has_terminal=True), _pass_sizes(shell)):
            await _pass_output(shell)


async def _relay_pipes(shell: ShellSession) -> None:
    async with running(_pass_input(shell, has_terminal=False)):
        await _pass_output(shell)


async def _pass_output(shell: ShellSession) -> None:
    write = windows_console.write if IS_WINDOWS else _write
    async for stream, data in shell.output():  # `stream` is the descriptor of stdout or stderr
        await write(stream, data)


def _cancel_at_signals() -> None:
    main = asyncio.current_task()
    assert main is not None, "must be called in a task"
    for number in signals_named("SIGINT", "SIGTERM", "SIGHUP", "SIGQUIT"):
        if signal.getsignal(number) != signal.SIG_IGN:
            asyncio.get_running_loop().add_signal_handler(number, main.cancel)


@contextmanager
def _raw_terminal() -> Iterator[None]:
    """Put the terminal in raw mode during the block, so that all keys, including Ctrl-C, go to the shell."""
    with windows_console.raw_mode() if IS_WINDOWS else _raw_mode():
        try:
            yield
        except BaseException:
            with suppress(OSError):
                os.write(_STDOUT, _RESET)
            raise


@contextmanager
def _raw_mode() -> Iterator[None]:
    before = termios.tcgetattr(_STDIN)
    try:
        tty.setraw(_STDIN, termios.TCSANOW)
        yield
    finally:
        with suppress(termios.error):  # the terminal has hung up
            termios.tcsetattr(_STDIN, termios.TCSAFLUSH, before)


def _size() -> tuple[int, int]:
    columns, rows = os.get_terminal_size(_STDOUT)
    return rows, columns


async def _pass_sizes(shell: ShellSession) -> None:
    has_changed = asyncio.Event()
    for number in signals_named("SIGWINCH"):
        asyncio.get_running_loop().add_signal_handler(number, has_changed.set)
    while True:  # also send the size at the start: it may have changed since the request
        has_changed.clear()
        with suppress(OSError):
            await shell.resize(*_size())
        await (windows_console.until_resized() if IS_WINDOWS else has_changed.wait())


async def _pass_input(shell: ShellSession, *, has_terminal: bool) -> None:
    with suppress(OSError):  # stdin is closed, or its terminal has hung up
        while data := await (windows_console.read(has_terminal=has_terminal) if IS_WINDOWS else _read()):
            await shell.write(data)
    await shell.end_input()


async def _read() -> bytes:
    await asyncio.sleep(0)  # let other tasks run: if stdin is a file, it is always ready, so nothing below would yield
    await _until_ready(_STDIN, is_written=False)
    return os.read(_STDIN, _READ_BYTES)


async def _write(fd: int, data: bytes) -> None:
    with memoryview(data) as view:
        written = 0
        while written < len(view):
            await _until_ready(fd, is_written=True)
            # A ready pipe takes up to PIPE_BUF bytes without blocking.
            with suppress(BlockingIOError):
                written += os.write(fd, view[written : written + select.PIPE_BUF])


async def _until_ready(fd: int, *, is_written: bool) -> None:
    """Wait until `select` reports that `fd` is ready for reading, or with `is_written` for writing.

    This polls, and uses the event loop's notification only to wake up early. The notification alone is not reliable: on
    macOS, the loop rejects /dev/tty, and misses the end of a file or named pipe.
    """
    loop = asyncio.get_running_loop()
    add, remove = (loop.add_writer, loop.remove_writer) if is_written else (loop.add_reader, loop.remove_reader)
    readers = [] if is_written else [fd]
    writers = [fd] if is_written else []
    while not any(select.select(readers, writers, [], 0)):
        has_changed = asyncio.Event()
        with suppress(OSError):
            add(fd, has_changed.set)
        try:
            await wait_at_most(has_changed, _RECHECK_S)
        finally:
            remove(fd)
