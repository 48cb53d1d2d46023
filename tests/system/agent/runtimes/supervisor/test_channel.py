"""Tests the supervisor's end of a channel with real programs, and fuzzes its parser against a model."""

import asyncio
import errno
import subprocess
from pathlib import Path
from random import Random

import pytest

from pistage.agent.runtimes import supervisor
from pistage.agent.runtimes.process.child import ProcessSpec
from pistage.agent.runtimes.process.shell_child import ShellChild
from pistage.agent.runtimes.supervisor.channel import UNKNOWN_USER, ChannelProcess, SupervisorChannel
from pistage.background import run_concurrently, running
from tests.support import nightly
from tests.support.agent.runtimes.channels import HEAD

ARGV = [str(supervisor.of_this_machine()), "channel"]
WINDOW = 2**21


@pytest.fixture(params=[[], ["300"]], ids=["docker", "pod"])
def channel(tmp_path: Path, request: pytest.FixtureRequest) -> SupervisorChannel:
    return SupervisorChannel(ShellChild(ProcessSpec(argv=ARGV + request.param, env={}, directory=tmp_path)), EOFError)


async def result_of(process: ChannelProcess) -> tuple[bytes, bytes, int | None]:
    streams = {1: b"", 2: b""}
    while output := await process.read_out():
        streams[output.stream] += output.data
    await process.close()
    return streams[1], streams[2], process.code


@pytest.mark.parametrize("seed", range(nightly.seeds(3, 50)))
async def test_streams_stay_exact_beside_blocked_slots(channel: SupervisorChannel, seed: int) -> None:
    async def echo(rng: Random) -> None:
        for _ in range(4):
            sizes = (0, 1, 65_536, WINDOW, WINDOW + 1, rng.randrange(3 * WINDOW))
            parts, code = [rng.randbytes(rng.choice(sizes)) for _ in range(2)], rng.randrange(256)
            data = b"".join(parts)
            process = channel.start(["/bin/sh", "-c", f"head -c {len(data)} | tee /dev/stderr; exit {code}"])
            result, *_ = await asyncio.gather(result_of(process), *map(process.write_in, parts))
            assert result == (data, data, code)

    blocked = channel.start(["/bin/cat"])
    async with running(channel.run(), blocked.write(bytes(8 * WINDOW))):
        await run_concurrently(*(echo(Random(f"{seed}/{number}")) for number in range(4)))


async def test_slots_are_reused_after_failures_and_early_closes(channel: SupervisorChannel) -> None:
    async with running(channel.run()):
        for _ in range(70):
            missing, unknown = channel.start(["/no/program"]), channel.start(["/bin/true"], "no-such-user")
            endless = channel.start(["/bin/cat", "/dev/zero"])
            assert [await one.started() for one in (missing, unknown, endless)] == [errno.ENOENT, UNKNOWN_USER, 0]
            for one in (missing, unknown, endless):
                await one.close()
        killed = channel.start(["/bin/sh", "-c", "echo last; kill $PPID $$"])
        await killed.write_in(bytes(2 * WINDOW))
        assert await result_of(killed) == (b"last\n", b"", 143)


def a_request(rng: Random, credits: dict[int, int]) -> tuple[bytes, bool]:
    """Return a frame and whether it is valid. `credits` models the open slots, in which no program can start."""
    slot = rng.choice([0, 1, 63])
    kind = bytes([rng.choice(b"00AACP" if slot in credits else b"O")])
    data, value = {b"O": b"\0/dev/null/a\0", b"0": rng.randbytes(rng.choice([0, 9, WINDOW]))}.get(kind, b""), 0
    match rng.randrange(40):
        case 0:
            slot = rng.choice([2, 64, 255])
        case 1 | 2:
            kind, data = bytes([rng.choice([*b"O0AC", rng.randrange(256)])]), b""
        case 3 | 4 | 5 if kind == b"O":
            data = rng.choice(
                [b"\0", data[:-1], data + bytes(253), data + bytes(254), data + rng.randbytes(99) + b"\0"]
            )
        case 6 | 7:
            value = rng.choice([WINDOW + 1, 2**30, 2**31, 2**32 - 1])
    value, is_open = value or len(data), slot in credits
    rules = {
        b"O": not is_open and value <= WINDOW and data.endswith(b"\0") and 2 <= data.count(0) <= 255,
        b"0": is_open and value <= WINDOW,
        b"A": is_open and credits[slot] + value <= 2**30,
        b"C": is_open,
        b"P": True,
    }
    if kind in b"OA":
        credits[slot] = credits.get(slot, 0) + value * (kind == b"A")
    elif kind == b"C":
        credits.pop(slot, None)
    if kind == b"0" and data:  # when the window is free again depends on the scheduler, so close the slot
        data += HEAD.pack(b"C", slot, 0)
        credits.pop(slot, None)
    return HEAD.pack(kind, slot, value) + data, slot < 64 and rules.get(kind, False)


@pytest.mark.parametrize("seed", range(nightly.seeds(3, 100)))
def test_parser_stops_exactly_at_an_invalid_or_incomplete_frame(seed: int) -> None:
    rng, ping = Random(seed), HEAD.pack(b"P", 7, 0)
    for _ in range(60):
        frames, credits, is_valid = list[bytes](), dict[int, int](), True
        while is_valid and len(frames) < 15:
            frame, is_valid = a_request(rng, credits)
            frames.append(ping + frame)
        frames[-1] = frames[-1][: rng.randrange(len(ping), len(frames[-1]))] if is_valid else frames[-1] + ping
        done = subprocess.run(ARGV, input=b"".join(frames), capture_output=True, timeout=120, check=False)
        assert (done.returncode, done.stdout.count(ping)) == (0 if is_valid else 2, len(frames))


FLOOD = HEAD.pack(b"O", 0, 20) + b"\0/bin/cat\0/dev/zero\0" + HEAD.pack(b"A", 0, 2**30)


@pytest.mark.parametrize("sent", [b"", FLOOD[:3], FLOOD[:9], FLOOD], ids=["idle", "header", "payload", "unread"])
def test_abandoned_channel_exits(sent: bytes) -> None:
    with subprocess.Popen([*ARGV, "1"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as process:
        assert process.stdin is not None
        process.stdin.write(sent)
        assert process.wait(60) == 0


async def test_closed_slot_returns_its_memory(channel: SupervisorChannel) -> None:
    async with running(channel.run()):
        for process in [channel.start(["/bin/sh", "-c", "cat >/dev/null"]) for _ in range(16)]:
            await process.write_in(bytes(WINDOW))
            await process.close()
        for _ in range(2):  # the first may overtake the last close
            status, _, _ = await result_of(channel.start(["/bin/sh", "-c", "grep VmRSS /proc/$PPID/status"]))
    assert int(status.split()[1]) * 1024 < 2 * WINDOW
