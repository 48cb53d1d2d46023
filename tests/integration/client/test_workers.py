"""Tests that a signal such as Ctrl-C interrupts a CLI command while it waits for its worker threads."""

import signal
import threading

import pytest

from pistage.client import Client
from pistage.client.sockets import SocketNetwork
from pistage.client.workers import SendResult, Workers


def test_signal_delivered_to_a_worker_interrupts_the_main_thread() -> None:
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
