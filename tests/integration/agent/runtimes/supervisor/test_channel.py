"""Tests the agent's end of a channel against divided, damaged, excessive and missing frames."""

import asyncio
from contextlib import nullcontext
from random import Random

import pytest

from pistage.agent.runtimes.supervisor.channel import SupervisorChannel
from pistage.background import running
from tests.support import nightly
from tests.support.agent.runtimes.channels import HEAD, QueuedPipes, ScriptedSupervisor, answer

WINDOW = 524_288
#: What a slot has received: chunks with their stream, and the exit code.
Received = tuple[list[tuple[int, bytes]], int | None]


async def receive(*chunks: bytes) -> tuple[list[Received], str]:
    """Feed the chunks to a channel with two slots. Return what these receive, and why the channel ended."""
    channel = SupervisorChannel(pipes := QueuedPipes(), EOFError)
    processes = [channel.start(["a"]), channel.start(["b"])]
    async with asyncio.TaskGroup() as group:
        group.create_task(channel.run())
        await pipes.was_written.wait()
        pipes.put(*filter(None, chunks), b"")
    assert pipes.is_closed
    found: list[Received] = [([], one.code) for one in processes]
    for process, (output, code) in zip(processes, found, strict=True):
        with pytest.raises(EOFError) if code is None else nullcontext():
            while chunk := await process.read_out():
                output.append(chunk)
    return found, channel.end_reason


def a_session(rng: Random) -> tuple[list[Received], list[bytes]]:
    """Return the output of two programs, and its interleaved frames."""
    sizes = (1, 1, 6, 7, 7, 300, 65_536)
    sent: list[Received] = [
        ([(rng.randint(1, 2), rng.randbytes(rng.choice(sizes))) for _ in range(rng.randrange(7))], rng.randrange(256))
        for _ in range(2)
    ]
    queues = [
        [answer(b"O", slot), *(answer(b"%d" % at, slot, data=data) for at, data in output), answer(b"X", slot, code)]
        for slot, (output, code) in enumerate(sent)
    ]
    return sent, [rng.choice([one for one in queues if one]).pop(0) for _ in range(sum(map(len, queues)))]


def divided(rng: Random, frames: list[bytes]) -> list[bytes]:
    chunks = [b""]
    for frame in frames:
        at = rng.choice([rng.randrange(8), len(frame) - 1, rng.randint(0, len(frame))])
        chunks[-1:] = [chunks[-1] + frame[:at], frame[at:]]
    return chunks


@pytest.mark.parametrize("seed", range(nightly.seeds(3, 100)))
async def test_output_is_exact_wherever_chunks_end(seed: int) -> None:
    rng = Random(seed)
    for _ in range(30):
        sent, frames = a_session(rng)
        assert (await receive(*divided(rng, frames)))[0] == sent


@pytest.mark.parametrize("seed", range(nightly.seeds(3, 100)))
async def test_damage_keeps_earlier_output_and_does_not_depend_on_chunks(seed: int) -> None:
    rng = Random(seed)
    for _ in range(60):
        _, frames = a_session(rng)
        at, byte = rng.randrange(len(frames)), rng.randrange(7)
        flipped = frames[at][:byte] + bytes([rng.choice(b"\0\1\xff012OAXCP")]) + frames[at][byte + 1 :]
        frames[at] = rng.choice([flipped, flipped, frames[at][:byte], rng.choice(frames), rng.randbytes(20)])
        (before, _), (found, _) = await receive(*frames[:at]), await receive(b"".join(frames))
        assert found == (await receive(*divided(rng, frames)))[0]
        for (earlier, code), (output, last_code) in zip(before, found, strict=True):
            assert output[: len(earlier)] == earlier
            assert code is None or (output, last_code) == (earlier, code)


@pytest.mark.parametrize(
    "invalid",
    [
        answer(b"O"),
        answer(b"O", 2),
        answer(b"1"),
        answer(b"1", 1, data=b"before the start"),
        HEAD.pack(b"1", 0, 65_537) + b"x",
        HEAD.pack(b"1", 0, 8) + b"half" + b"an engine's message",
        answer(b"A", 0, 1),
        answer(b"C"),
        answer(b"X", 0, 256),
        answer(b"?"),
        answer(b"P"),
        answer(b"A"),
    ],
)
async def test_invalid_frame_ends_the_channel(invalid: bytes) -> None:
    found, reason = await receive(answer(b"O"), invalid, answer(b"X"))
    assert (found, reason.partition(":")[0]) == ([([], None)] * 2, "unexpected output")


@pytest.mark.parametrize("size", [1, 65_536])
async def test_unread_output_is_bounded_in_bytes_and_frames(size: int) -> None:
    allowed = WINDOW // (size + 128)
    found, reason = await receive(answer(b"O"), answer(b"1", data=bytes(size)) * (allowed + 1))
    assert (len(found[0][0]), reason) == (allowed, "unexpected output: 1")


async def test_input_that_was_not_sent_cannot_be_confirmed() -> None:
    channel = SupervisorChannel(pipes := QueuedPipes(), EOFError)
    pipes.is_reading.clear()
    process = channel.start(["a"])
    async with running(channel.run()):
        await pipes.was_written.wait()
        pipes.put(answer(b"O"), answer(b"A", 0, WINDOW))
        with pytest.raises(EOFError, match="unexpected output"):
            await process.write_in(bytes(2 * WINDOW))


@pytest.mark.parametrize("is_reading", [True, False])
async def test_hang_ends_the_channel(is_reading: bool) -> None:
    channel = SupervisorChannel(pipes := QueuedPipes(), EOFError)
    if not is_reading:
        pipes.is_reading.clear()
    process = channel.start(["a"])
    async with running(channel.run()):
        for wait in (lambda: process.write_in(b"x"), process.started, process.read_out):
            with pytest.raises(EOFError, match="has not answered for 60 s"):
                await wait()
        assert (await process.read(), channel.has_free_slot) == (b"", False)


async def test_idle_channel_that_answers_pings_stays_open() -> None:
    channel = SupervisorChannel(ScriptedSupervisor(lambda _: ([(1, b"still here")], 0)), EOFError)
    async with running(channel.run()):
        await asyncio.sleep(600)
        assert await channel.start(["a"]).read() == b"still here"


async def test_pause_of_the_container_is_not_a_hang() -> None:
    channel = SupervisorChannel(QueuedPipes(), EOFError)
    async with running(channel.run(lambda: asyncio.sleep(0, result=True))):
        await asyncio.sleep(600)
        assert channel.has_free_slot
