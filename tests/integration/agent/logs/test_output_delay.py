"""Tests of when delayed output is released. A tick is one turn of the event loop here."""

import asyncio
from collections.abc import AsyncIterator
from functools import partial

import pytest

from pistage.agent.logs import output_delay
from pistage.agent.logs.output_delay import OutputDelay
from pistage.agent.runtimes.common.contract import STDERR, STDOUT
from pistage.background import running
from pistage.core.limits import KIB, MIB

pytestmark = pytest.mark.real_clock("one tick is one iteration of the event loop")

TICK_S = 1e-9


class Output:
    """Chunks that are known by name, and a receiver that can apply back-pressure."""

    def __init__(self) -> None:
        self.delay = OutputDelay(3 * TICK_S)
        self.sent: list[str] = []
        self.is_accepting = asyncio.Event()
        self.is_accepting.set()

    async def add(self, stream: int, name: str, size: int = 1) -> None:
        await self.delay.add(stream, size, partial(self._send, name))

    async def _send(self, name: str) -> None:
        await self.is_accepting.wait()
        self.sent.append(name)


@pytest.fixture
async def output(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Output]:
    monkeypatch.setattr(output_delay, "_TICK_S", TICK_S)
    made = Output()
    async with running(made.delay.send_when_due()):
        yield made


async def turns(count: int = 100) -> None:
    for _ in range(count):
        await asyncio.sleep(0)


async def test_chunks_of_both_streams_wait_and_keep_their_order(output: Output) -> None:
    for stream, name in ((STDOUT, "a"), (STDERR, "b"), (STDOUT, "c")):
        await output.add(stream, name)
    await turns(3)
    assert output.sent == []
    await turns()
    assert output.sent == ["a", "b", "c"]


async def test_time_under_back_pressure_does_not_count(output: Output) -> None:
    output.is_accepting.clear()
    async with asyncio.TaskGroup() as group:
        await output.add(STDERR, "value")
        group.create_task(output.add(STDOUT, "flood", 2 * MIB))
        await turns()
        output.is_accepting.set()
    await turns(2)
    assert output.sent == ["flood"]
    await turns()
    assert output.sent == ["flood", "value"]


async def test_a_chunk_waits_for_more_of_a_flood_than_a_runtime_buffers(output: Output) -> None:
    await output.add(STDERR, "value")
    for _ in range(200):
        await output.add(STDOUT, "flood", 64 * KIB)
        await turns(1)
    assert 200 - output.sent.count("flood") <= MIB // (64 * KIB)
    assert 4 * MIB < output.sent.index("value") * 64 * KIB < 8 * MIB


async def test_a_chunk_waits_longer_after_much_output_in_the_other_stream(output: Output) -> None:
    await output.add(STDERR, "flood", 2 * MIB)
    await output.add(STDOUT, "value")
    await turns(40)
    assert output.sent == ["flood"]
    await turns(400)
    assert output.sent == ["flood", "value"]


async def test_many_small_chunks_wait_too(output: Output) -> None:
    for _ in range(10_000):
        await output.add(STDERR, "trace", 3)
    await turns(3)
    assert output.sent == []


async def test_the_oldest_chunks_are_sent_early_if_too_many_wait(output: Output) -> None:
    output.delay = OutputDelay(3_600)
    async with running(output.delay.send_when_due()):
        for number in range(20_002):
            await output.add(STDERR, str(number))
    assert output.sent == ["0", "1"]


async def test_a_cancelled_writer_loses_nothing(output: Output) -> None:
    output.is_accepting.clear()
    async with running(output.add(STDOUT, "a", 2 * MIB)):
        await turns()
    output.is_accepting.set()
    await output.add(STDOUT, "b")
    await output.delay.flush()
    assert output.sent == ["a", "b"]


async def test_steady_output_does_not_starve_the_other_stream(output: Output) -> None:
    await output.add(STDERR, "warning")
    for _ in range(100):
        await output.add(STDOUT, "line", 100)
        await turns(1)
    assert output.sent[0] == "warning"


async def test_a_flush_sends_everything(output: Output) -> None:
    await output.add(STDERR, "a")
    await output.add(STDOUT, "b")
    await output.delay.flush()
    assert output.sent == ["a", "b"]
