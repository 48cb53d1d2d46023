"""Tests that a signal such as Ctrl-C interrupts a CLI command while it waits for its worker threads."""

import itertools
import signal
import sys
import threading
from types import SimpleNamespace

import pytest

from pistage.client import Client
from pistage.client.blocking import run_blocking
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


def wait_for_a_result(client: Client) -> None:
    workers = Workers(client)
    list(workers.told_until(SimpleNamespace(is_over=False), timeout_s=0.01))


def pause(client: Client) -> None:
    run_blocking(client.pause(0.01))


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("wait", [wait_for_a_result, pause])
def test_an_interrupt_at_any_line_of_a_wait_raises_keyboard_interrupt(wait) -> None:
    """`threading.Condition.wait` raises "release unlocked lock" if it is interrupted at the wrong line."""

    def interrupt(frame, event, _):
        if event == "line" and next(lines) == target:
            raise KeyboardInterrupt
        return interrupt

    client, before = Client(["http://127.0.0.1:1"], None, network=SocketNetwork()), sys.gettrace()
    for target in itertools.count():  # noqa: B007 - `interrupt` reads it
        lines = itertools.count()
        sys.settrace(interrupt)
        try:
            wait(client)
        except KeyboardInterrupt:
            continue
        finally:
            sys.settrace(before)
        break
    assert target > 5
