"""Tests that an interrupted command does not wait for a master that never accepts its connection."""

import socket
import threading
from contextlib import ExitStack

import pytest

from pistage.client import sockets
from pistage.client.blocking import run_blocking
from pistage.client.sockets import SocketNetwork


class StoppedError(Exception):
    pass


def test_interrupt_aborts_a_pending_connection_attempt(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sockets, "CONNECT_S", 3600.0)
    with ExitStack() as stack:
        silent = stack.enter_context(socket.socket())
        silent.bind(("127.0.0.1", 0))
        silent.listen(0)
        for _ in range(8):  # fill the accept queue, so that further connections get no response
            waiting = stack.enter_context(socket.socket())
            waiting.setblocking(False)
            waiting.connect_ex(silent.getsockname())
        network, errors = SocketNetwork(), []

        def ask() -> None:
            try:
                run_blocking(
                    network.send("GET", f"http://127.0.0.1:{silent.getsockname()[1]}/", {}, None, silence_s=3600.0)
                )
            except StoppedError as error:
                errors.append(error)

        asking = threading.Thread(target=ask, daemon=True)
        asking.start()
        network.cut(StoppedError())
        asking.join(timeout=60)
        assert len(errors) == 1
