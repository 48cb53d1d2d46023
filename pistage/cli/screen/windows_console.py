"""The standard streams of a debug shell on Windows, where only threads can wait for a console or a pipe."""

from __future__ import annotations

import asyncio
import codecs
import os
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from typing import Final

from pistage.platforms import change_console_mode

_STDIN: Final = 0
_STDOUT: Final = 1
_STDERR: Final = 2
_READ_BYTES: Final = 16_384
_RESIZE_POLL_S: Final = 0.25
_LINE_EDITING: Final = 0x1 | 0x2 | 0x4  # ENABLE_PROCESSED_INPUT, ENABLE_LINE_INPUT and ENABLE_ECHO_INPUT
_KEY_SEQUENCES: Final = 0x200  # ENABLE_VIRTUAL_TERMINAL_INPUT
_BARE_NEWLINES: Final = 0x8  # DISABLE_NEWLINE_AUTO_RETURN
_DECODERS: Final = {fd: codecs.getincrementaldecoder("utf-8")("replace") for fd in (_STDOUT, _STDERR)}


@contextmanager
def raw_mode() -> Iterator[None]:
    """Make the console act as a terminal in raw mode during the block."""
    previous_modes = {
        _STDIN: change_console_mode(_STDIN, enable=_KEY_SEQUENCES, disable=_LINE_EDITING),
        _STDOUT: change_console_mode(_STDOUT, enable=_BARE_NEWLINES),
    }
    try:
        yield
    finally:
        for fd, mode in previous_modes.items():
            if mode is not None:  # None means that the mode was not changed, as for a stream that is no console
                change_console_mode(fd, enable=mode, disable=~mode)  # restore exactly the previous flags


async def until_resized() -> None:
    size = os.get_terminal_size(_STDOUT)
    while os.get_terminal_size(_STDOUT) == size:  # noqa: ASYNC110 - Windows has no signal for it
        await asyncio.sleep(_RESIZE_POLL_S)


async def read(*, has_terminal: bool) -> bytes:
    """Read from standard input, or return b"" at its end. Keys from a console arrive as UTF-8."""

    def work() -> bytes:
        with open(_STDIN, "rb", buffering=0, closefd=False) as stream:
            return stream.read(_READ_BYTES)

    data = await _in_thread(work)
    if data:
        return data
    # On a console, Python reports the key Ctrl-Z as the end of input. Pass the key on to the shell instead.
    return b"\x1a" if has_terminal else b""


async def write(fd: int, data: bytes) -> None:
    """Write bytes to a file or pipe unchanged, or to a console as UTF-8."""
    if os.isatty(fd):  # a console cannot show a character that is split between two writes
        data = _DECODERS[fd].decode(data).encode()

    def work() -> None:
        with open(fd, "wb", closefd=False) as stream:
            stream.write(data)

    await _in_thread(work)


async def _in_thread[T](work: Callable[[], T]) -> T:
    """Run `work` in a daemon thread, because the process must be able to exit while `work` is blocked."""
    result: Future[T] = Future()
    result.set_running_or_notify_cancel()  # a running future cannot be cancelled, so the thread can always set it

    def run() -> None:
        try:
            result.set_result(work())
        except OSError as error:
            result.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return await asyncio.wrap_future(result)
