"""Reads a container's output from the container engine's log, and marks where output may be lost.

The agent has two sources of output: it receives it live while it is attached to the container, and it can read the
engine's log. Output can be lost in three ways:

1. The engine has an outage, which names in the code call an "absence". It loses what it had read from the container
   but not yet logged. Both sources are prefixes of the real output, so the longer one is used, followed by a gap.
   Message timestamps show which output came before the outage.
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


class _Absence(Frozen, kw_only=False):
    """An engine outage: when it started (UTC nanoseconds on the agent's clock), and the output received until then."""

    at_ns: int
    heard: Mapping[int, ReceivedOutput]  # what the attached agent had received, by stream number


class _Walk(Mutable, kw_only=False):
    """The read position of one stream (stdout or stderr) in the container's log."""

    stream: int
    mender: LineReassembler  # turns log messages back into the original output
    offset: int = 0  # offset of the next output, from the command's start
    crossed: int = 0  # number of outages passed so far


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
    _absences: list[_Absence] = field(default_factory=list)
    _outages_reported: int = 0  # number of outages reported to the sink
    # For each stream, the offset up to which the sink's output came from the log.
    _copied_from_log: dict[int, int] = field(default_factory=dict)
    _walks: dict[int, _Walk] = field(default_factory=dict)
    _last: tuple[int, bytes] | None = None  # the stream and message that `_read` last processed
    _unconfirmed: tuple[int, bytes] | None = None  # the last message of the previous poll

    def __post_init__(self) -> None:
        # The journal has one list for each outage: [at_ns, [length, tail] of stdout, [length, tail] of stderr].
        for at_ns, stdout, stderr in self.notebook.read(self._journal_key) or ():
            heard = {STDOUT: ReceivedOutput(*stdout), STDERR: ReceivedOutput(*stderr)}
            self._absences.append(_Absence(at_ns, heard))

    @property
    def _journal_key(self) -> str:
        return f"absences:{self.key}"

    @property
    def has_absences(self) -> bool:
        """Return whether the container engine has been unreachable at any time since the command started."""
        return bool(self._absences)

    def note_absence(self, at_ns: int, heard: Mapping[int, ReceivedOutput]) -> None:
        """Record that the container engine became unreachable at `at_ns`, which leaves a gap in the container's log.

        `heard` describes, for each stream, the output that the agent had received until then.
        """
        if self.outlives_engine:
            return
        self._absences.append(
            _Absence(at_ns, {number: heard.get(number, ReceivedOutput()) for number in (STDOUT, STDERR)})
        )
        notes = []
        for absence in self._absences:
            streams = [[received.length, received.tail] for received in absence.heard.values()]
            notes.append([absence.at_ns, *streams])
        with contextlib.suppress(JournalError):  # the record is only needed after an agent restart
            self.notebook.write(self._journal_key, notes)

    async def tell(self, sink: Sink) -> None:
        """Stream the container's log to `sink`, skipping the output that the sink already has.

        This may return before the container has exited. After the exit, call `complete` to read the rest.
        """
        if self.tears_lines:
            await self._poll(sink)
            return
        if self._outages_reported < len(self._absences):
            # Report gaps before following the log, because a stream has a gap even if no more output arrives.
            await self._read(sink, is_following=False)
            self._outages_reported = len(self._absences)
        await self._read(sink, is_following=True)

    async def complete(self, sink: Sink) -> None:
        """Copy the remaining output from the container engine's log to `sink`, after the container exits."""
        if await self._has_more():
            await self._read(sink, is_following=False)
        for walk in self._walks.values():
            # Output received by attaching to the container is exact. Only output that was read from the engine's log
            # can be missing its final newline.
            is_from_log = self._copied_from_log.get(walk.stream) == walk.offset
            if is_from_log and (newline := walk.mender.finish()):
                await sink.write(walk.stream, walk.offset, newline)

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
            walk.offset > BLOCKING_BYTES and walk.mender.is_last_line_split for walk in self._walks.values()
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
        return any(time_of(message) / 1e9 > at_s for _, message in await self._tail(2))

    async def _had_full_buffer(self, at_s: float) -> bool:
        """Return whether the log driver still had so much to write at `at_s` that it blocked a stream's pipe."""
        backlog = dict.fromkeys((STDOUT, STDERR), 0)
        async for stream, message in self.engine.logs(self.container, is_following=False, since_s=at_s):
            backlog[stream] += len(strip_timestamp(message))
        return max(backlog.values()) > BLOCKING_BYTES - _TAIL_BYTES

    async def _has_more(self) -> bool:
        """Return False only if the log ends with the message that was read last."""
        newest = await self._tail()
        return not newest or newest[-1] != self._last

    async def _tail(self, count: int = 1) -> list[tuple[int, bytes]]:
        return [message async for message in self.engine.logs(self.container, is_following=False, tail=count)]

    async def _poll(self, sink: Sink) -> None:
        """Copy the log's complete lines to `sink`. The last line counts as complete if two reads agree on it."""
        if await self._has_more():
            await self._read(sink, is_following=False, is_polling=True)
        is_last_line_withheld = self._unconfirmed != self._last  # `_confirmed` has seen it, but not yet yielded it
        if is_last_line_withheld:
            await asyncio.sleep(_SETTLE_S)
            await self._read(sink, is_following=False, is_polling=True)

    async def _confirmed(self, messages: AsyncIterator[tuple[int, bytes]]) -> AsyncIterator[tuple[int, bytes]]:
        """Yield `messages`. The last may be incomplete, so yield it only if the previous poll ended with it too."""
        earlier = self._unconfirmed
        newest = None
        async for message in messages:
            if newest is not None:  # another message follows it, so it is complete
                yield newest
            newest = message
        self._unconfirmed = newest
        if newest is not None and newest == earlier:
            yield newest

    async def _read(self, sink: Sink, *, is_following: bool, is_polling: bool = False) -> None:
        """Copy the log from its start to `sink`, which skips what it already has. Mark a gap at each outage.

        `is_following` waits for further messages. `is_polling` withholds a last message that may be incomplete.
        """
        # Outages are timed by the agent's clock, but messages by the engine's.
        ahead_ns = await self.engine.clock_ahead_ns() if self._absences else 0
        outage_times_ns = [absence.at_ns + ahead_ns for absence in self._absences]
        self._walks = walks = {number: _Walk(number, self._new_reassembler()) for number in (STDOUT, STDERR)}
        messages = self.engine.logs(self.container, is_following=is_following)
        async for stream, message in self._confirmed(messages) if is_polling else messages:
            walk = walks[stream]
            self._last = (stream, message)
            while walk.crossed < len(outage_times_ns) and time_of(message) > outage_times_ns[walk.crossed]:
                await self._pass_outage(walk, sink)
            if text := walk.mender.feed(message):
                offset = walk.offset
                walk.offset += len(text)
                if walk.offset > sink.length_of(stream):
                    self._copied_from_log[stream] = walk.offset
                await sink.write(stream, offset, text)
        for walk in walks.values():
            while walk.crossed < len(outage_times_ns):
                await self._pass_outage(walk, sink)

    async def _pass_outage(self, walk: _Walk, sink: Sink) -> None:
        """Mark a gap in a command's output, at the point where the container engine had an outage.

        `walk` is the read position in the log of stdout or stderr. Before the gap, write to `sink` any output that the
        agent received live but that the engine's log lost. An incomplete line is not continued after the gap.
        """
        heard = self._absences[walk.crossed].heard[walk.stream]
        lacking = heard.length - walk.offset
        if lacking > 0:
            # Write the bytes that the agent received but the engine's log lost. A restarted agent gets them from the
            # journal. If more bytes are missing than were recorded, the sink detects that.
            tail = heard.tail
            if lacking <= len(tail):
                await sink.write(walk.stream, walk.offset, tail[-lacking:])
            walk.offset += lacking
        await sink.note_gap(walk.stream, walk.offset)
        walk.mender = self._new_reassembler()
        walk.crossed += 1

    def _new_reassembler(self) -> LineReassembler:
        return LineReassembler(loses_newlines=self.loses_newlines)
