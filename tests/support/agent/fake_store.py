"""A fake of the master's log store, as an agent sees it. `test_fake_log_store` compares it with the real store."""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

from pistage.agent.logs.outbox import Outbox
from pistage.core import limits
from pistage.wire import GapReason, OutputAck, OutputFrame, OutputGap

Key = tuple[str, str, int]
RECORD_BYTES = 64


@dataclass
class FakeStream:
    """A stored log stream: the bytes in `kept`, with `gaps` where bytes are missing."""

    end: int = 0
    kept: bytearray = field(default_factory=bytearray)
    gaps: list[tuple[GapReason, int, int]] = field(default_factory=list)  # reason, offset, length
    tail: int | None = None
    # The state before each record, for `lose`.
    cuts: list[tuple[int, int, int, int | None]] = field(default_factory=list)

    @property
    def missing(self) -> int:
        return self.end - len(self.kept)

    def pieces(self) -> list[tuple[int, bytes]]:
        """Return the offset and bytes of each segment between the gaps."""
        found, offset, place = [], 0, 0
        for _, at, length in [*self.gaps, (None, self.end, 0)]:
            if at > offset:
                found.append((offset, bytes(self.kept[place : place + at - offset])))
                place += at - offset
            offset = at + length
        return found

    def lose(self, records: int) -> None:
        """Drop the newest records, as if the masters that had them were lost."""
        for _ in range(min(records, len(self.cuts))):
            self.end, kept, gaps, self.tail = self.cuts.pop()
            del self.kept[kept:]
            del self.gaps[gaps:]


class FakeStore:
    """The logs of one run."""

    def __init__(self, *, run_bytes_max: int = 1 << 40, step_bytes_max: int = 1 << 40) -> None:
        self.run_bytes_max, self.step_bytes_max = run_bytes_max, step_bytes_max
        self.streams: defaultdict[Key, FakeStream] = defaultdict(FakeStream)
        self.records = self.tails = 0

    def append(self, frame: OutputFrame | OutputGap) -> OutputAck:
        key = (frame.attempt_id, frame.step, frame.stream)
        stream = self.streams[key]
        is_gap = frame.offset > stream.end
        is_full = not is_gap and not self._take(stream, frame)
        return OutputAck(
            attempt_id=frame.attempt_id,
            step=frame.step,
            stream=frame.stream,
            length=stream.end,
            missing=stream.missing,
            is_gap=is_gap,
            is_full=is_full,
        )

    def _take(self, stream: FakeStream, frame: OutputFrame | OutputGap) -> bool:
        known = stream.end - frame.offset
        before = (stream.end, len(stream.kept), len(stream.gaps), stream.tail)
        match frame:
            case OutputFrame():
                if not (data := frame.data[known:]):
                    return True
                if not self._has_room(stream, frame, len(data)):
                    return False
                stream.kept += data
                stream.end += len(data)
                if stream.tail is not None:
                    stream.tail += len(data)
            case OutputGap():
                length = max(0, frame.length - known)
                last = stream.gaps[-1] if stream.gaps else None
                is_known = last is not None and (last[0], last[1] + last[2]) == (frame.reason, stream.end)
                if not length and (known > 0 or is_known):
                    return True
                makes_room = frame.reason is GapReason.LIMIT and length > 0
                if makes_room and self.tails >= max(64, self.run_bytes_max // limits.LOG_TAIL_BYTES_MAX):
                    return False
                stream.gaps.append((frame.reason, stream.end, length))
                stream.end += length
                if makes_room:
                    stream.tail = 0
                    self.tails += 1
        stream.cuts.append(before)
        self.records += 1
        return True

    def _has_room(self, stream: FakeStream, frame: OutputFrame, length: int) -> bool:
        if stream.tail is not None:
            return stream.tail + length <= limits.LOG_TAIL_BYTES_MAX
        attempt_step = (frame.attempt_id, frame.step)
        of_step = sum(len(other.kept) for key, other in self.streams.items() if key[:2] == attempt_step)
        of_run = sum(len(other.kept) for other in self.streams.values()) + self.records * RECORD_BYTES
        return of_run + length <= self.run_bytes_max and of_step + length <= self.step_bytes_max


@asynccontextmanager
async def kept_by(outbox: Outbox, store: FakeStore) -> AsyncIterator[None]:
    async def take(message: OutputFrame | OutputGap) -> None:
        outbox.on_ack(store.append(message))

    async with asyncio.TaskGroup() as group:
        pump = group.create_task(outbox.pump(take))
        yield
        pump.cancel()
