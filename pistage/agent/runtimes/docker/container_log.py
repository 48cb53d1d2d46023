"""Reads a container's output from the container engine's log, and marks where output may be lost.

The agent has two sources of output: it receives it live while it is attached to the container, and it can read the
engine's log. Output can be lost in three ways:

1. The engine has an outage (an "absence" in public names). It loses what it had read from the container but not yet
   logged. Both sources are prefixes of the real output, so the longer one is used, followed by a gap. Message
   timestamps show which output came before the outage.
2. The engine's log driver is still far behind when the container exits. See `may_be_truncated`.
3. An attached client stops reading, which blocks the container's pipes. See `may_have_been_blocked`.

`BLOCKING_BYTES` is how much the engine buffers before it stops reading the pipes. `OUTPUT_GRACE_S` is how long it keeps
reading them after the container exits.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import AsyncIterator, Mapping
from enum import Enum, auto

from pistage.agent.journal.entries import JournalError
from pistage.agent.runtimes.common.contract import STDERR, STDOUT, AttemptNotes, Sink
from pistage.agent.runtimes.docker.engine.attached import BLOCKING_BYTES, OUTPUT_GRACE_S
from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.docker.engine.loglines import LineReassembler, strip_timestamp, time_of
from pistage.core import limits
from pistage.value import Frozen, Mutable, field

#: The most output that an engine can lose when it stops: the capacity of its pipe and buffers.
_TAIL_BYTES = 64 * limits.KIB
#: Docker closes a container's log ten seconds after the exit at the earliest, and drops what it has not logged by then.
_LOG_GRACE_S = 9.0  # those ten seconds, minus a margin
_SETTLE_S = 0.5  # a line that is unchanged after this time has been written completely


#: A message of the engine's log: the number of its stream, and its text, which starts with a timestamp.
_Message = tuple[int, bytes]


class ReceivedOutput:
    """The total length and the last bytes of the output that an attached client received on one stream."""

    def __init__(self, length: int = 0, tail: bytes = b"") -> None:
        self.length = length
        self._pieces = deque([tail])
        self._held = len(tail)

    def add(self, data: bytes) -> None:
        """Record a chunk of the container's output, retaining only the total length and the last bytes."""
        self.length += len(data)
        self._pieces.append(data)
        self._held += len(data)
        while self._held - len(self._pieces[0]) >= _TAIL_BYTES:
            self._held -= len(self._pieces.popleft())

    @property
    def tail(self) -> bytes:
        """Return the last bytes received."""
        return b"".join(self._pieces)[-_TAIL_BYTES:]


class _ReadMode(Enum):
    """How a pass over the log ends."""

    TO_END = auto()  # after the last message that is there
    FOLLOW = auto()  # it waits for further messages
    POLL = auto()  # like `TO_END`, but a last message that may be incomplete is withheld


class _Outage(Frozen, kw_only=False):
    """An engine outage: when it started (UTC nanoseconds on the agent's clock), and the output received until then."""

    at_ns: int
    received: Mapping[int, ReceivedOutput]  # what the attached agent had received, by stream number


class _StreamCursor(Mutable, kw_only=False):
    """The read position of one stream (stdout or stderr) in the container's log."""

    stream: int
    reassembler: LineReassembler  # turns log messages back into the original output
    offset: int = 0  # offset of the next output, from the command's start
    outages_passed: int = 0


class ContainerLog(Mutable, kw_only=False):
    """Reads one container's output from the log that the container engine stores.

    An engine outage leaves a gap in the output. Outages are recorded in the journal, so that a restarted agent computes
    the same byte offsets. `outlives_engine` means that the log is written by a separate process that survives an
    outage, so nothing is lost.

    `tears_lines` means that the engine returns a line that is still being written as if it were complete, and skips the
    rest of that line when following. Podman does that, so its log is polled.
    """

    engine: Engine
    container: str
    notebook: AttemptNotes
    key: str  # distinguishes this log's outages from those of other logs in the journal
    loses_newlines: bool  # the engine drops some newlines, which `LineReassembler` restores
    outlives_engine: bool
    tears_lines: bool = False
    _outages: list[_Outage] = field(default_factory=list)
    _outages_reported: int = 0  # number of outages reported to the sink
    # For each stream, the offset up to which the sink's output came from the log.
    _copied_from_log: dict[int, int] = field(default_factory=dict)
    _walks: dict[int, _StreamCursor] = field(default_factory=dict)  # where the latest pass over the log is, by stream
    _last_read: _Message | None = None
    _last_polled: _Message | None = None  # the last message of the previous poll

    def __post_init__(self) -> None:
        # The journal has one list for each outage: [at_ns, [length, tail] of stdout, [length, tail] of stderr].
        for at_ns, stdout, stderr in self.notebook.read(self._journal_key) or ():
            received = {STDOUT: ReceivedOutput(*stdout), STDERR: ReceivedOutput(*stderr)}
            self._outages.append(_Outage(at_ns, received))

    @property
    def _journal_key(self) -> str:
        return f"absences:{self.key}"

    @property
    def has_absences(self) -> bool:
        """Return whether the container engine has been unreachable at any time since the command started."""
        return bool(self._outages)

    def note_absence(self, at_ns: int, heard: Mapping[int, ReceivedOutput]) -> None:
        """Record that the container engine became unreachable at `at_ns`, which leaves a gap in the container's log.

        `heard` describes, for each stream, the output that the agent had received until then.
        """
        if self.outlives_engine:
            return
        self._outages.append(
            _Outage(at_ns, {number: heard.get(number, ReceivedOutput()) for number in (STDOUT, STDERR)})
        )
        notes = []
        for outage in self._outages:
            streams = [[output.length, output.tail] for output in outage.received.values()]
            notes.append([outage.at_ns, *streams])
        with contextlib.suppress(JournalError):  # the record is only needed after an agent restart
            self.notebook.write(self._journal_key, notes)

    async def tell(self, sink: Sink) -> None:
        """Stream the container's log to `sink`, skipping the output that the sink already has.

        This may return before the container has exited. After the exit, call `complete` to read the rest.
        """
        if self.tears_lines:
            await self._poll(sink)
            return
        if self._outages_reported < len(self._outages):
            # Report gaps before following the log, because a stream has a gap even if no more output arrives.
            await self._read(sink, _ReadMode.TO_END)
            self._outages_reported = len(self._outages)
        await self._read(sink, _ReadMode.FOLLOW)

    async def complete(self, sink: Sink) -> None:
        """Copy the remaining output from the container engine's log to `sink`, after the container exits."""
        if await self._has_more():
            await self._read(sink, _ReadMode.TO_END)
        for cursor in self._walks.values():
            # Output received by attaching to the container is exact. Only output that was read from the engine's log
            # can be missing its final newline.
            is_from_log = self._copied_from_log.get(cursor.stream) == cursor.offset
            if is_from_log and (newline := cursor.reassembler.finish()):
                await sink.write(cursor.stream, cursor.offset, newline)

    async def may_be_truncated(self, finished_s: float, *, could_block: bool) -> bool:
        """Return whether the log driver lagged so far behind the exit at `finished_s` that output may be lost.

        `could_block` means that there was enough output to fill the log driver's buffer, and that the engine does not
        wait for blocked pipes.
        """
        if not self._timestamps_show_lag:
            return False
        if await self._ends_after(finished_s + _LOG_GRACE_S):
            return True
        if not could_block:
            return False
        # The engine closes the container's pipes shortly after the exit. Output that is stuck in them is then lost.
        pipes_closed_s = finished_s + OUTPUT_GRACE_S
        return await self._ends_after(pipes_closed_s) and await self._had_full_buffer(pipes_closed_s)

    async def may_have_been_blocked(self, finished_s: float) -> bool:
        """Return whether output may be lost because an attached client stopped reading. Call this after `complete`.

        Such a client blocks the container's output pipes. Docker closes the pipes shortly after the container's exit,
        which was at `finished_s`. Docker logs the blocked chunk only when the client disconnects, so a late timestamp
        at the end of the log reveals the blockage.

        That test fails if the last line was split into several messages, which all have the timestamp of the line's
        start. In that case, a blockage is assumed if the stream had enough output to cause one.
        """
        is_unknown = any(
            cursor.offset > BLOCKING_BYTES and cursor.reassembler.is_last_line_split for cursor in self._walks.values()
        )
        return self._timestamps_show_lag and (is_unknown or await self._ends_after(finished_s + OUTPUT_GRACE_S))

    @property
    def _timestamps_show_lag(self) -> bool:
        """Return whether a late timestamp in the log means that the log driver fell behind."""
        # After an outage, messages are late for that reason, and the loss is already marked as a gap. Podman
        # (`tears_lines`) logs without a buffer and without a time limit, so it never drops late output.
        return not (self.has_absences or self.tears_lines)

    async def _ends_after(self, at_s: float) -> bool:
        # Check two messages, because the very last can be the other stream's unfinished line, with an old timestamp.
        return any(time_of(message) / 1e9 > at_s for _, message in await self._fetch_last_messages(2))

    async def _had_full_buffer(self, at_s: float) -> bool:
        """Return whether the log driver still had so much to write at `at_s` that it blocked a stream's pipe."""
        backlog = dict.fromkeys((STDOUT, STDERR), 0)
        async for stream, message in self.engine.logs(self.container, is_following=False, since_s=at_s):
            backlog[stream] += len(strip_timestamp(message))
        return max(backlog.values()) > BLOCKING_BYTES - _TAIL_BYTES

    async def _has_more(self) -> bool:
        """Return False only if the log ends with the message that was read last."""
        newest = await self._fetch_last_messages()
        return not newest or newest[-1] != self._last_read

    async def _fetch_last_messages(self, count: int = 1) -> list[_Message]:
        return [message async for message in self.engine.logs(self.container, is_following=False, tail=count)]

    async def _poll(self, sink: Sink) -> None:
        """Copy the log's complete lines to `sink`. The last line counts as complete if two reads agree on it."""
        if await self._has_more():
            await self._read(sink, _ReadMode.POLL)
        is_last_line_withheld = self._last_polled != self._last_read
        if is_last_line_withheld:
            await asyncio.sleep(_SETTLE_S)
            await self._read(sink, _ReadMode.POLL)

    async def _without_torn_line(self, messages: AsyncIterator[_Message]) -> AsyncIterator[_Message]:
        """Yield `messages`. The last may be incomplete, so yield it only if the previous poll ended with it too."""
        previous_poll_end = self._last_polled
        newest = None
        async for message in messages:
            if newest is not None:  # another message follows it, so it is complete
                yield newest
            newest = message
        self._last_polled = newest
        if newest is not None and newest == previous_poll_end:
            yield newest

    async def _read(self, sink: Sink, mode: _ReadMode) -> None:
        """Copy the log from its start to `sink`, which skips what it already has. Mark a gap at each outage."""
        # Outages are timed by the agent's clock, but messages by the engine's.
        ahead_ns = await self.engine.clock_ahead_ns() if self._outages else 0
        outage_times_ns = [outage.at_ns + ahead_ns for outage in self._outages]
        cursors = {stream: _StreamCursor(stream, self._new_reassembler()) for stream in (STDOUT, STDERR)}
        self._walks = cursors
        messages = self.engine.logs(self.container, is_following=mode is _ReadMode.FOLLOW)
        complete_messages = self._without_torn_line(messages) if mode is _ReadMode.POLL else messages
        async for stream, message in complete_messages:
            cursor = cursors[stream]
            self._last_read = (stream, message)
            while (
                cursor.outages_passed < len(outage_times_ns)
                and time_of(message) > outage_times_ns[cursor.outages_passed]
            ):
                await self._mark_gap(cursor, sink)
            if text := cursor.reassembler.feed(message):
                offset = cursor.offset
                cursor.offset += len(text)
                if cursor.offset > sink.length_of(stream):
                    self._copied_from_log[stream] = cursor.offset
                await sink.write(stream, offset, text)
        for cursor in cursors.values():  # the outages after the stream's last message
            while cursor.outages_passed < len(outage_times_ns):
                await self._mark_gap(cursor, sink)

    async def _mark_gap(self, cursor: _StreamCursor, sink: Sink) -> None:
        """Mark a gap in a command's output, at the point where the container engine had an outage.

        Before the gap, write to `sink` any output that the agent received live but that the engine's log lost. An
        incomplete line is not continued after the gap.
        """
        received = self._outages[cursor.outages_passed].received[cursor.stream]
        lost_bytes = received.length - cursor.offset
        if lost_bytes > 0:
            # Write the bytes that the agent received but the engine's log lost. A restarted agent gets them from the
            # journal. If more bytes are missing than were recorded, the sink detects that.
            tail = received.tail
            if lost_bytes <= len(tail):
                await sink.write(cursor.stream, cursor.offset, tail[-lost_bytes:])
            cursor.offset += lost_bytes
        await sink.note_gap(cursor.stream, cursor.offset)
        cursor.reassembler = self._new_reassembler()
        cursor.outages_passed += 1

    def _new_reassembler(self) -> LineReassembler:
        return LineReassembler(loses_newlines=self.loses_newlines)
