"""Tests that an agent reads step output correctly from Docker's container log when the Docker engine restarts.

No byte may be lost or duplicated, and each outage of the (fake) engine must leave a gap, which is a marker for missing
output.
"""

import itertools
import math
import random
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from typing import Any, cast

import pytest

from pistage.agent.attempt.step_logs import StepOutput
from pistage.agent.logs.masking import Masks
from pistage.agent.logs.outbox import Outbox
from pistage.agent.runtimes.common.contract import STDERR, STDOUT, ExecutionError
from pistage.agent.runtimes.docker.container_log import ContainerLog, ReceivedOutput
from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.docker.engine.errors import EngineGoneError
from pistage.agent.runtimes.docker.engine.loglines import time_of
from pistage.wire import GapReason
from tests.support.agent.fake_log_store import FakeStore
from tests.support.agent.fake_notes import Notes
from tests.support.cases import each

SECOND = 1_000_000_000


def stamped(at_ns: int, text: bytes, zone: str = "Z") -> bytes:
    seconds = datetime.fromtimestamp(at_ns // SECOND, UTC)
    if zone != "Z":
        seconds += timedelta(hours=int(zone[:3]))
    return f"{seconds:%Y-%m-%dT%H:%M:%S}.{at_ns % SECOND:09}{zone} ".encode() + text


class FakeEngine:
    """A fake engine with one container log. Following the log fails after `breaks_after` messages."""

    def __init__(self) -> None:
        self.messages: list[tuple[int, bytes]] = []
        self.breaks_after = math.inf
        self.ends_after = math.inf  # ends the stream early, without an error
        self.ahead_ns = 0

    def write(self, stream: int, at_ns: int, text: bytes) -> None:
        self.messages.append((stream, stamped(at_ns + self.ahead_ns, text)))

    async def clock_ahead_ns(self) -> int:
        return self.ahead_ns

    async def logs(
        self, container: str, *, is_following: bool, tail: int = 0, since_s: float = 0
    ) -> AsyncIterator[tuple[int, bytes]]:
        for number, message in enumerate(self.messages[-tail:]):
            if since_s and time_of(message[1]) < since_s * SECOND:
                continue
            if is_following and number >= self.breaks_after:
                raise EngineGoneError("it broke off")
            if is_following and number >= self.ends_after:
                return
            yield message
        if is_following and self.breaks_after < math.inf:
            raise EngineGoneError("it broke off")


class Agent:
    """A minimal agent that reads one container log into a store. `again` simulates an agent restart."""

    def __init__(self, engine: FakeEngine, notes: Notes, store: FakeStore, *, is_new: bool) -> None:
        self.engine, self.notes, self.store = engine, notes, store
        self.outbox = Outbox(wait_s=5)
        self.output = StepOutput(self.outbox, "attempt", "1", is_new=is_new, masks=Masks(()))
        self.output.begin_part()
        self.log = ContainerLog(
            cast(Engine, engine), "c", cast(Any, notes), "1", loses_newlines=False, outlives_engine=False
        )

    def again(self) -> Agent:
        return Agent(self.engine, self.notes, self.store, is_new=False)

    async def attached(self, stream: int, data: bytes, heard: dict[int, ReceivedOutput]) -> None:
        await self.output.write(stream, heard[stream].length, data)
        heard[stream].add(data)

    async def tell(self) -> bool:
        """Read the log into the store, and return whether its end was reached."""
        try:
            await self.log.tell(self.output)
            await self.log.complete(self.output)
        except EngineGoneError:
            return False
        finally:
            self.carry()
        return True

    def carry(self) -> None:
        while (message := self.outbox._next_message(math.inf)) is not None:
            self.outbox.on_ack(self.store.append(message))


class World:
    """A simulation of a container whose output successive engine processes log.

    Each loses its unlogged bytes when it exits.
    """

    def __init__(self, chance: random.Random) -> None:
        self.chance = chance
        self.engine = FakeEngine()
        self.at_ns = 1_790_000_000 * SECOND + chance.randrange(SECOND)
        self.agent = Agent(self.engine, Notes(), FakeStore(), is_new=True)
        self.letters = itertools.cycle(bytes(range(1, 255)))
        #: The recoverable bytes of each stream, with one item per engine process.
        self.known: dict[int, list[bytes]] = {STDOUT: [], STDERR: []}

    def text(self, length: int) -> bytes:
        return bytes(next(self.letters) for _ in range(length))

    def live(self, *, is_first: bool) -> tuple[dict[int, bytes], dict[int, bytes]]:
        """Simulate one engine process. Return the bytes that it logged and the bytes that an attached client
        received.
        """
        written, heard = {}, {}
        for stream in (STDOUT, STDERR):
            read = self.text(self.chance.choice([0, 0, 5, 40]))
            end = self.chance.choice([len(read), len(read), self.chance.randint(0, len(read))])
            written[stream] = read[:end]
            heard[stream] = read[: self.chance.randint(0, len(read))] if is_first else b""
            self.known[stream].append(max(written[stream], heard[stream], key=len))
        pieces = [(s, written[s][at : at + 7]) for s in written for at in range(0, len(written[s]), 7)]
        self.chance.shuffle(pieces)
        pieces.sort(key=lambda piece: written[piece[0]].index(piece[1]))
        for stream, piece in pieces:
            self.at_ns += self.chance.choice([1, 1000, SECOND])
            self.engine.write(stream, self.at_ns, piece)
        return written, heard

    async def hear(self, heard: dict[int, bytes]) -> dict[int, ReceivedOutput]:
        told = {STDOUT: ReceivedOutput(), STDERR: ReceivedOutput()}
        for stream, data in heard.items():
            for at in range(0, len(data), 3):
                await self.agent.attached(stream, data[at : at + 3], told)
        return told

    def expected(self, stream: int) -> tuple[bytes, list[tuple[GapReason, int, int]]]:
        ends = list(itertools.accumulate(len(part) for part in self.known[stream]))
        places = dict.fromkeys(ends[:-1])  # adjacent gaps merge
        return b"".join(self.known[stream]), [(GapReason.ENGINE, at, 0) for at in places]


@each("seed", range(200))
async def test_output_that_the_engine_neither_logged_nor_sent_is_a_gap(seed: int) -> None:
    chance = random.Random(seed)
    world = World(chance)
    _, heard_bytes = world.live(is_first=True)
    heard = await world.hear(heard_bytes)
    if chance.random() < 0.5:
        world.agent.carry()
    for _ in range(chance.randint(0, 4)):
        world.at_ns += SECOND
        world.agent.log.note_absence(world.at_ns, heard)
        heard = {}
        world.at_ns += chance.choice([1, SECOND])
        if chance.random() < 0.4:
            world.agent = world.agent.again()  # the agent restarted while the engine was down
        world.live(is_first=False)
        world.engine.breaks_after = chance.randint(0, len(world.engine.messages))
        assert not await world.agent.tell()
        if chance.random() < 0.3:
            world.agent = world.agent.again()
    world.engine.breaks_after = math.inf
    world.engine.ends_after = chance.choice([math.inf, 0, 3, 8])
    if len(world.known[STDOUT]) == 1:
        world.agent.log.note_absence(world.at_ns + 1, heard)
        for stream in world.known:
            world.known[stream].append(b"")
    assert await world.agent.tell()
    assert await world.agent.tell(), "once more brings nothing more"
    for stream in (STDOUT, STDERR):
        kept = world.agent.store.streams["attempt", "1", stream]
        known, gaps = world.expected(stream)
        assert kept.kept == known
        assert kept.gaps == gaps


async def test_bytes_after_an_outage_are_not_mistaken_for_earlier_bytes() -> None:
    """The engine does not log an incomplete line, so the attached client has received more than the log contains."""
    world = World(random.Random(1))
    heard = await world.hear({STDOUT: b"one, two, three, "})
    world.agent.log.note_absence(world.at_ns, heard)
    world.engine.write(STDOUT, world.at_ns + SECOND, b"five, six\n")
    for agent in (world.agent, world.agent.again()):
        assert await agent.tell()
        kept = agent.store.streams["attempt", "1", STDOUT]
        assert kept.kept == b"one, two, three, five, six\n"
        assert kept.gaps == [(GapReason.ENGINE, 17, 0)]
        assert agent.output.length_of(STDOUT) == 27


@pytest.mark.parametrize("ahead_s", [-7200, -3, 3, 7200])
async def test_engine_clock_offset_is_compensated(ahead_s: int) -> None:
    world = World(random.Random(1))
    world.engine.ahead_ns = ahead_s * SECOND
    world.engine.write(STDOUT, world.at_ns, b"before\n")
    world.agent.log.note_absence(world.at_ns + SECOND, {})
    world.engine.write(STDOUT, world.at_ns + 2 * SECOND, b"after\n")
    assert await world.agent.tell()
    kept = world.agent.store.streams["attempt", "1", STDOUT]
    assert (kept.kept, kept.gaps) == (b"before\nafter\n", [(GapReason.ENGINE, 7, 0)])


async def test_outage_gap_is_reported_immediately_even_for_an_empty_stream() -> None:
    world = World(random.Random(1))
    world.engine.write(STDERR, world.at_ns, b"a warning\n")
    world.agent.log.note_absence(world.at_ns + 1, {})
    world.engine.breaks_after = 1
    assert not await world.agent.tell()  # the container is still running
    assert world.agent.store.streams["attempt", "1", STDOUT].gaps == [(GapReason.ENGINE, 0, 0)]
    assert world.agent.store.streams["attempt", "1", STDERR].gaps == [(GapReason.ENGINE, 10, 0)]


async def test_log_has_no_gaps_if_logging_continues_during_an_engine_outage() -> None:
    world = World(random.Random(1))
    world.agent.log.outlives_engine = True
    heard = await world.hear({STDOUT: b"one"})
    world.engine.write(STDOUT, world.at_ns, b"one, ")
    world.agent.log.note_absence(world.at_ns + 1, heard)
    world.engine.write(STDOUT, world.at_ns + 2, b"two\n")
    assert await world.agent.tell()
    kept = world.agent.store.streams["attempt", "1", STDOUT]
    assert (kept.kept, kept.gaps) == (b"one, two\n", [])


async def test_received_output_that_cannot_be_read_again_is_reported_lost() -> None:
    world = World(random.Random(1))
    heard = await world.hear({STDOUT: b"x" * 200_000})
    world.agent.log.note_absence(world.at_ns, heard)
    world.engine.write(STDOUT, world.at_ns + SECOND, b"more\n")
    assert await world.agent.tell()
    with pytest.raises(ExecutionError, match="the container engine lost 200000 bytes"):
        await world.agent.again().tell()


def test_only_the_end_of_received_output_is_remembered() -> None:
    heard = ReceivedOutput()
    text = random.Random(3).randbytes(300_000)
    for at in range(0, len(text), 1_000):
        heard.add(text[at : at + 1_000])
    assert heard.length == 300_000
    assert heard.tail == text[-65_536:]
    assert heard._held < 67_000


@pytest.mark.parametrize("zone", ["Z", "+09:00", "-03:00"])
def test_times_are_read_in_the_time_zone_of_the_engine(zone: str) -> None:
    at_ns = 1_790_000_000_123_456_789
    assert time_of(stamped(at_ns, b"text with spaces\n", zone)) == at_ns


class TearingEngine(FakeEngine):
    """A fake Podman whose first complete read of the log sees only the start of the last line."""

    is_torn = True

    async def logs(self, container: str, *, is_following: bool, tail: int = 0) -> AsyncIterator[tuple[int, bytes]]:
        assert not is_following, "Podman would skip the rest of the line"
        *earlier, (stream, last) = self.messages[-tail:]
        for message in [*earlier, (stream, last[:-4] + b"\n" if self.is_torn else last)]:
            yield message
        self.is_torn &= bool(tail)


class TextSink:
    """A sink for one stream, which skips the bytes that it already has."""

    text = b""

    async def write(self, stream: int, offset: int, chunk: bytes) -> None:
        self.text += chunk[len(self.text) - offset :]

    def length_of(self, stream: int) -> int:
        return len(self.text)


async def test_line_that_is_still_being_written_is_not_stored() -> None:
    engine, sink = TearingEngine(), cast(Any, TextSink())
    engine.write(STDOUT, SECOND, b"first\n")
    engine.write(STDOUT, 2 * SECOND, b"second line\n")
    log = ContainerLog(
        cast(Engine, engine), "c", cast(Any, Notes()), "1", loses_newlines=False, outlives_engine=True, tears_lines=True
    )
    await log.tell(sink)
    assert sink.text == b"first\n"
    await log.tell(sink)
    assert sink.text == b"first\nsecond line\n"


@pytest.mark.parametrize(
    ("late_s", "late_lines", "may_be_truncated"), [(1, 1000, False), (3, 1000, True), (8, 500, False), (10, 1, True)]
)
async def test_a_full_buffer_or_a_very_late_line_shows_possible_loss(
    late_s: int, late_lines: int, may_be_truncated: bool
) -> None:
    engine = FakeEngine()
    for at_s in [1] * 2000 + [100 + late_s] * late_lines:
        engine.write(STDOUT, at_s * SECOND, b"x" * 999 + b"\n")
    log = Agent(engine, Notes(), FakeStore(), is_new=True).log
    assert await log.may_be_truncated(100, could_block=True) is may_be_truncated
    assert await log.may_be_truncated(100, could_block=False) is (late_s == 10)


async def test_a_log_of_podman_is_never_taken_for_truncated() -> None:
    engine: Any = FakeEngine()
    engine.messages.append((STDOUT, b"2025-12-04T16:59:40-08:00 Podman 5 writes whole seconds\n"))
    log = ContainerLog(
        engine, "c", cast(Any, Notes()), "1", loses_newlines=False, outlives_engine=True, tears_lines=True
    )
    assert not await log.may_be_truncated(100, could_block=True)
