"""Tests of how a debug shell waits for the standard streams."""

import asyncio
import errno
import socket

import pytest

from pistage.cli.screen.shell_terminal import _until_ready


@pytest.mark.parametrize("is_rejected", [False, True])
async def test_end_of_input_is_noticed_although_the_event_loop_misses_it(
    monkeypatch: pytest.MonkeyPatch, *, is_rejected: bool
) -> None:
    ours, theirs = socket.socketpair()

    def add_reader(fd: int, callback: object) -> None:
        """Act like kqueue on macOS, which reports no end of a named pipe, and rejects /dev/tty."""
        asyncio.get_running_loop().call_soon(theirs.close)
        if is_rejected:
            raise OSError(errno.EINVAL, "Invalid argument")

    with ours, theirs, monkeypatch.context() as patched:
        patched.setattr(asyncio.get_running_loop(), "add_reader", add_reader)
        await _until_ready(ours.fileno(), is_written=False)
        assert ours.recv(1, socket.MSG_DONTWAIT) == b""
