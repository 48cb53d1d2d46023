"""A container's output from its engine's log: exact while the engine runs, with a gap where it was away.

When an engine stops, it loses what it had read from the container but not written: an incomplete line, and a moment of
output. Its log is a prefix of the true output, and so is what an attached client received; the longer one is all that
is known. Output that the next engine writes follows after a gap. The time stamps of the messages tell the two apart.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Mapping

from pistage.agent.journal.entries import JournalError
from pistage.agent.runtimes.common.contract import STDERR, STDOUT, Notebook, Sink
from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.docker.engine.loglines import LineMender, time_of
from pistage.core import limits
from pistage.value import Frozen, Mutable, field

#: An engine that stops loses no more than this: what its pipe and buffers hold.
_TAIL_BYTES = 64 * limits.KIB


class Heard:
    """What an attached client received of a stream: its length, and its last bytes."""

    def __init__(self, length: int = 0, tail: bytes = b"") -> None:
        self.length = length
        self._pieces = deque([tail])
        self._held = len(tail)

    def add(self, data: bytes) -> None:
        """Append received bytes."""
        self.length += len(data)
        self._pieces.append(data)
        self._held += len(data)
        while self._held - len(self._pieces[0]) >= _TAIL_BYTES:
            self._held -= len(self._pieces.popleft())

    @property
    def tail(self) -> bytes:
        """The last bytes received."""
        return b"".join(self._pieces)[-_TAIL_BYTES:]


class _Absence(Frozen, kw_only=False):
    """When the engine went away (nanoseconds UTC of our clock), and what had been received by then."""

    at_ns: int
    heard: Mapping[int, Heard]


class _Walk(Mutable, kw_only=False):
    """The position in the log of one stream."""

    stream: int
    mender: LineMender
    offset: int = 0  # offset of the next output, from the command's start
    crossed: int = 0  # absences


class ContainerLog(Mutable, kw_only=False):
    """The log of one container. Absences of its engine are noted, so that a later agent process reads it alike.

    `outlives_engine` says that another process, which keeps running, writes the log: then nothing is lost.
    """

    engine: Engine
    container: str
    notebook: Notebook
    key: str
    loses_newlines: bool
    outlives_engine: bool
    _absences: list[_Absence] = field(default_factory=list)
    _told: int = 0  # absences reported to the sink
    # Per stream, the offset up to which the sink has output from the log.
    _brought: dict[int, int] = field(default_factory=dict)
    _walks: dict[int, _Walk] = field(default_factory=dict)
    _last: tuple[int, bytes] | None = None  # last stream and message read

    def __post_init__(self) -> None:
        for at_ns, *heard in self.notebook.read(self._note) or ():
            both = {number: Heard(*one) for number, one in zip((STDOUT, STDERR), heard, strict=True)}
            self._absences.append(_Absence(at_ns, both))

    @property
    def _note(self) -> str:
        return f"absences:{self.key}"

    @property
    def has_absences(self) -> bool:
        """Whether the engine was away since the command began."""
        return bool(self._absences)

    def note_absence(self, at_ns: int, heard: Mapping[int, Heard]) -> None:
        """Record that the engine went away; `heard` is what a client attached to the first engine had received."""
        if self.outlives_engine:
            return
        self._absences.append(_Absence(at_ns, {number: heard.get(number, Heard()) for number in (STDOUT, STDERR)}))
        notes = [
            [absence.at_ns, *([one.length, one.tail] for one in absence.heard.values())] for absence in self._absences
        ]
        with contextlib.suppress(JournalError):  # only a later agent process would miss it
            self.notebook.write(self._note, notes)

    async def tell(self, sink: Sink) -> None:
        """Follow the log from its beginning; output that the sink has is skipped.

        The end of the log does not mean that the container has ended. Once it has, call `complete`.
        """
        if self._told < len(self._absences):
            # Gaps come first: even a stream without further output has one.
            await self._read(sink, is_following=False)
            self._told = len(self._absences)
        await self._read(sink, is_following=True)

    async def complete(self, sink: Sink) -> None:
        """Read the rest of the log after the container has ended."""
        last = [message async for message in self.engine.logs(self.container, is_following=False, tail=1)]
        if last[-1:] != [self._last]:
            await self._read(sink, is_following=False)
        for walk in self._walks.values():
            # The attached stream was exact: only an end that came from the log may lack its newline.
            is_from_log = self._brought.get(walk.stream) == walk.offset
            if is_from_log and (newline := walk.mender.finish()):
                await sink.write(walk.stream, walk.offset, newline)

    async def _read(self, sink: Sink, *, is_following: bool) -> None:
        ahead_ns = await self.engine.clock_ahead_ns() if self._absences else 0
        bounds = [absence.at_ns + ahead_ns for absence in self._absences]
        self._walks = walks = {number: _Walk(number, self._mender()) for number in (STDOUT, STDERR)}
        async for stream, message in self.engine.logs(self.container, is_following=is_following):
            walk, self._last = walks[stream], (stream, message)
            while walk.crossed < len(bounds) and time_of(message) > bounds[walk.crossed]:
                await self._cross(walk, sink)
            if text := walk.mender.feed(message):
                offset, walk.offset = walk.offset, walk.offset + len(text)
                if walk.offset > sink.length_of(stream):
                    self._brought[stream] = walk.offset
                await sink.write(stream, offset, text)
        for walk in walks.values():
            while walk.crossed < len(bounds):
                await self._cross(walk, sink)

    async def _cross(self, walk: _Walk, sink: Sink) -> None:
        """Continue from what one engine wrote to what the next one did."""
        heard = self._absences[walk.crossed].heard[walk.stream]
        if (lacking := heard.length - walk.offset) > 0:
            # A later agent process takes it from the notes. If more is missing than was noted, the sink detects that.
            if lacking <= len(tail := heard.tail):
                await sink.write(walk.stream, walk.offset, tail[-lacking:])
            walk.offset += lacking
        await sink.note_gap(walk.stream, walk.offset)
        walk.mender = self._mender()
        walk.crossed += 1

    def _mender(self) -> LineMender:
        return LineMender(loses_newlines=self.loses_newlines)
