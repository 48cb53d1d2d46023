"""Workers of a command, and its main thread, which waits for their reports."""

import signal
import threading

import pytest

from pistage.client import Client
from pistage.client.sockets import SocketNetwork
from pistage.client.workers import SendResult, Workers


def test_an_interrupt_that_another_thread_gets_ends_the_wait_for_reports() -> None:
    async def get_the_signal(client: Client, _: SendResult) -> None:
        await client.pause(0.1)  # the main thread waits by then
        signal.pthread_kill(threading.get_ident(), signal.SIGUSR1)
        await client.pause(120)

    before = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    try:
        with Workers(Client(["http://127.0.0.1:1"], None, network=SocketNetwork())) as workers:
            with pytest.raises(KeyboardInterrupt):
                worker = workers.start(get_the_signal)
                list(workers.told_until(worker))
            assert worker.thread.is_alive()
    finally:
        signal.signal(signal.SIGUSR1, before)
