"""The state machine that sends one log stream (a step's stdout or stderr) to the master.

It performs no I/O: the `outbox` module does all waiting and reads the clock.

A message is a *frame*, which carries output, or a *gap*, which marks output as missing. Its `offset` is a byte position
in the whole stream. The master answers every message exactly once and in order, normally with the number of bytes that
it has stored. Output passes through two queues:

    add() --> `_unsent` --take()--> `_in_flight` --on_ack()--> dropped
                  ^                      |
                  +----------------------+  after a reconnection or a rejection, or if the master lacks earlier data

A gap is sent only after all earlier messages are answered, and later frames wait for its answer. The answer to a gap
can therefore never be confused with the answer to a frame.

The master limits the size of a log, but also stores its last bytes, the *tail*. If the limit is reached at byte 1000,
and the step prints 5000 bytes in all, of which the tail holds 200:

1. The master's answer has `is_full`. A gap without a length is sent at once, and marks that the log stops at 1000.
2. Further output goes to a third queue, `tail`, from which `trim_tail` drops the oldest bytes.
3. `end_tail` queues a gap from 1000 to 4800, and then the tail. That gap makes the master accept the tail.
"""

from __future__ import annotations

from collections import deque
from enum import StrEnum
from typing import NamedTuple

from pistage.core import limits
from pistage.value import Mutable
from pistage.wire import GapReason, OutputAck, OutputFrame, OutputGap

#: The tail of an oversized log may be buffered for a long time. To bound its number of chunks, writes are merged under
#: one timestamp until a chunk has this size.
_TAIL_CHUNK_BYTES_MIN = 4 * limits.KIB
#: The limit of unacknowledged frames per stream (up to 4 MiB). More would only occupy the master's memory.
_IN_FLIGHT_MAX = 16
#: The length of a gap for which the amount of missing output is not known.
_UNKNOWN_LENGTH = 0
#: A monotonic time that has always passed, so that a message that is due then is sent immediately.
_AT_ONCE = 0.0


class StreamSendState(StrEnum):
    """The stage of sending one log.

    UNASKED, ASKED and KNOWN refer to the length of the master's copy, and start over with each connection.
    """

    UNASKED = "unasked"  # the master must be asked for the length before data is sent
    ASKED = "asked"  # the question is sent, and not answered yet
    KNOWN = "known"  # data is being sent and acknowledged
    REFUSED = "refused"  # rejected permanently: the step fails
    CLOSED = "closed"  # the master accepts nothing more, not even gaps


class StreamKey(NamedTuple):
    """Identifies one log stream by attempt, step and `stream`, which is 1 for stdout and 2 for stderr."""

    attempt_id: str
    step: str
    stream: int


class QueuedChunk(Mutable, kw_only=False):
    """The output for one frame. Its `pieces` are separate writes, which are joined only once, for sending."""

    offset: int
    at: int  # milliseconds UTC
    due: float  # monotonic seconds; more data may be added until then
    pieces: list[bytes]
    length: int

    @property
    def end(self) -> int:
        return self.offset + self.length

    def add(self, data: bytes) -> None:
        self.pieces.append(data)
        self.length += len(data)

    def whole(self) -> bytes:
        """Return the buffered log output as one bytes object. The result is cached in case it must be sent again."""
        if len(self.pieces) > 1:
            self.pieces = [b"".join(self.pieces)]
        return self.pieces[0]

    def cut(self, count: int) -> None:
        """Remove the first `count` bytes from this buffered log output. At least one byte must remain."""
        self.offset += count
        self.length -= count
        first_kept = 0
        while count >= len(self.pieces[first_kept]):
            count -= len(self.pieces[first_kept])
            first_kept += 1
        del self.pieces[:first_kept]
        if count:
            self.pieces[0] = self.pieces[0][count:]


class QueuedGap(Mutable, kw_only=False):
    """A gap that is waiting to be sent or answered. `length` may be `_UNKNOWN_LENGTH`."""

    offset: int
    at: int
    length: int
    reason: GapReason

    @property
    def end(self) -> int:
        return self.offset + self.length

    def cut(self, count: int) -> None:
        """Move the start of this range of missing output by `count` bytes. A negative `count` extends the range."""
        self.offset += count
        self.length -= count


_Queue = deque[QueuedChunk | QueuedGap]


class OutputStream:
    """Tracks the upload of one log (a step's stdout or stderr) to the master.

    `due` returns when to `take` the next message, and must be checked again after every other method call.

    Normally, a stream first `is_ended`, when the step prints no more, and then `is_settled`, when the master has it
    all. Three things can go wrong:

    - `is_full`: the log has reached the size limit, so only its tail will be stored.
    - `is_over`: the master has no room even for the tail, so all further output is discarded.
    - `is_hopeless`: the master has rejected the stream permanently, which fails the step.
    """

    def __init__(self, key: StreamKey, *, is_new: bool, kept: tuple[int, int] = (0, 0)) -> None:
        """After an agent restart, `kept` has the values of `acked` and `missing` from which the stream continues."""
        acked, missing = kept
        self.key = key
        self._is_new = is_new
        # No master has data of a new stream, so there is no need to ask for its length.
        self._state = StreamSendState.KNOWN if is_new else StreamSendState.UNASKED

        # Progress, in bytes from the start of the stream.
        self.end = acked  # how much the step has printed
        self.acked = acked  # how much the master has stored durably
        self.missing = missing  # how much of `acked` consists of gaps
        self.is_ended = False  # nothing more is printed, so everything is due

        # The queues.
        self._unsent: _Queue = deque()
        self._in_flight: _Queue = deque()
        self.held = 0  # the bytes of output in these two
        self.tail: _Queue | None = None  # None unless the log is at the master's size limit
        self.held_back = 0  # the bytes of output in the tail

        # The messages of a connection are numbered from 1, so the nth answer is for the nth message.
        self._sent_count = 0
        self._answered_count = 0
        self._last_requeued_number = 0  # the messages up to this one are sent again, so their answers are outdated
        self._sent_at = 0.0  # when the latest message was sent, in monotonic seconds

        # Rejections.
        self.refusal = ""  # the master's reason for rejecting messages, or "" while it accepts them
        self.refused_since = 0.0  # monotonic seconds; valid only while `refusal` is set
        self._retry_at = _AT_ONCE  # the earliest monotonic time for sending; later than now only after a rejection

    @property
    def is_over(self) -> bool:
        """Return whether the master accepts nothing more, not even gaps."""
        return self._state is StreamSendState.CLOSED

    @property
    def is_hopeless(self) -> bool:
        """Return whether the master has rejected the stream permanently."""
        return self._state is StreamSendState.REFUSED

    @property
    def is_full(self) -> bool:
        """Return whether the log has reached the master's size limit, so that output goes to the tail."""
        return self.tail is not None

    @property
    def takes_all(self) -> bool:
        """Return whether the step never has to wait for buffer space, because its output is trimmed or discarded."""
        return self.is_full or self.is_over

    @property
    def is_settled(self) -> bool:
        """Return whether the master has received the whole stream, or as much of it as the master accepts."""
        if self.is_over:
            return True
        if self._unsent or self._in_flight or self.tail is not None or self.acked < self.end:
            return False
        # A new master may lack data that the previous one had, so wait for its length, unless there is nothing to lack.
        has_master_reported_length = self._state is StreamSendState.KNOWN
        has_never_printed = self._is_new and not self.end
        return has_master_reported_length or has_never_printed

    # --- input --------------------------------------------------------------------------------------------------

    def add(self, offset: int, data: bytes, *, at: int, now: float) -> bool:
        """Queue log output for sending, skipping any bytes that the master already has.

        `offset` is the position of `data` in the stream.

        Return whether the next message may now be due earlier, in which case the caller must reschedule it.
        """
        self.end = offset + len(data)
        already_stored = self.acked - offset
        if already_stored > 0:
            data = data[already_stored:]
            offset = offset + already_stored
        if not data or self.is_over:
            return False
        queue = self._unsent if self.tail is None else self.tail
        last = queue[-1] if queue else None
        if isinstance(last, QueuedChunk) and self._can_extend(last, len(data), now):
            last.add(data)
            is_earlier = _is_large(last.length)
        else:
            is_earlier = True
            # The delay counts from the previous message, so after a pause it has passed and the output is sent at once.
            # A chunk of the tail is not sent yet. Its `due` only limits how long further writes share its timestamp.
            delay_start = now if self.is_full else min(now, self._sent_at)
            due = delay_start + limits.FRAME_DELAY_S
            queue.append(QueuedChunk(offset, at, due, pieces=[data], length=len(data)))
        if self.tail is None:
            self.held += len(data)
        else:
            self.held_back += len(data)
        return is_earlier

    def _can_extend(self, last: QueuedChunk, length: int, now: float) -> bool:
        """Return whether `length` more bytes may join the chunk `last`, and thereby share its timestamp."""
        if last.length + length > limits.FRAME_BYTES_MAX:
            return False
        if self.tail is None:
            return True
        # A chunk stays in the tail for long, so later output gets its own timestamp, unless the chunk is still small.
        is_recent = now < last.due
        return is_recent or last.length < _TAIL_CHUNK_BYTES_MIN

    def add_gap(self, offset: int, reason: GapReason, *, at: int) -> None:
        """Queue a gap of unknown length at `offset`, which must be the current end of the stream."""
        if self.acked <= offset and not self.is_over:
            queue = self._unsent if self.tail is None else self.tail
            queue.append(QueuedGap(offset, at, length=_UNKNOWN_LENGTH, reason=reason))

    # --- the tail -----------------------------------------------------------------------------------------------

    def trim_tail(self, bytes_max: int) -> None:
        """Keep only the last `bytes_max` bytes of the tail."""
        while self.tail and self.held_back > bytes_max:
            first = self.tail[0]
            excess = self.held_back - bytes_max
            if first.length <= excess:
                self.tail.popleft()
                self.held_back -= first.length
            else:
                first.cut(excess)
                self.held_back -= excess

    def end_tail(self, at: int) -> None:
        """Queue the tail for sending, after a gap for the bytes that were omitted before it."""
        assert self.tail is not None, "the stream is not full"
        gap_start = self._unsent[-1].end if self._unsent else self.acked
        if self.end - self.held_back == gap_start:
            # Nothing was omitted, but the master accepts a tail only after a gap, so omit one byte.
            self.trim_tail(self.held_back - 1)
        at = self.tail[0].at if self.tail else at
        tail_start = self.end - self.held_back
        self._unsent.append(QueuedGap(gap_start, at, tail_start - gap_start, GapReason.LIMIT))
        self._unsent.extend(self.tail)
        self.held += self.held_back
        self.held_back = 0
        self.tail = None

    def _begin_tail(self) -> None:
        """Move all unacknowledged output to the tail, and queue only a gap that marks where the log hit its limit."""
        self._requeue_in_flight()
        at = self._unsent[0].at if self._unsent else 0
        self.tail = self._unsent
        self._unsent = deque([QueuedGap(self.acked, at, length=_UNKNOWN_LENGTH, reason=GapReason.LIMIT)])
        self.held_back = self.held
        self.held = 0

    # --- sending ------------------------------------------------------------------------------------------------

    def due(self) -> float | None:
        """Return when this log's next message should be sent to the master, in monotonic seconds.

        Return None if nothing can be sent until something changes, such as new output or a response from the master.
        """
        match self._state:
            case StreamSendState.UNASKED:
                needs_masters_length = bool(self._unsent) or (self.is_ended and not self.is_settled)
                return self._retry_at if needs_masters_length else None
            case StreamSendState.KNOWN:
                return self._first_unsent_due()
            case StreamSendState.ASKED | StreamSendState.REFUSED | StreamSendState.CLOSED:
                return None

    def _first_unsent_due(self) -> float | None:
        """Return when the first unsent message is due, or None if there is none or it must wait for an answer."""
        awaits_gap_response = bool(self._in_flight) and isinstance(self._in_flight[0], QueuedGap)
        if not self._unsent or awaits_gap_response or len(self._in_flight) >= _IN_FLIGHT_MAX:
            return None
        first = self._unsent[0]
        if isinstance(first, QueuedGap):  # a gap waits until all earlier messages are answered
            return self._retry_at if self._answered_count >= self._sent_count else None
        if self.is_ended or len(self._unsent) > 1 or _is_large(first.length):
            return self._retry_at
        # As in Nagle's algorithm (RFC 896), small frames wait while an acknowledgement is outstanding. The busier the
        # masters are, the fewer frames they receive.
        return None if self._in_flight else max(self._retry_at, first.due)

    def take(self, *, at: int, now: float) -> OutputFrame | OutputGap:
        """Return this log's next message for the master, and record it as sent.

        `at` is the current UTC time in milliseconds, and `now` is monotonic seconds.
        """
        self._sent_count += 1
        self._sent_at = now
        if self._state is StreamSendState.UNASKED:
            self._state = StreamSendState.ASKED
            return self._frame(0, at, b"")  # an empty frame asks for the length of the master's copy
        item = self._unsent.popleft()
        self._in_flight.append(item)
        match item:
            case QueuedChunk():
                return self._frame(item.offset, item.at, item.whole())
            case QueuedGap():
                return OutputGap(
                    attempt_id=self.key.attempt_id,
                    step=self.key.step,
                    stream=self.key.stream,
                    offset=item.offset,
                    length=item.length,
                    at=item.at,
                    reason=item.reason,
                )

    def _frame(self, offset: int, at: int, data: bytes) -> OutputFrame:
        attempt_id, step, stream = self.key
        return OutputFrame(attempt_id=attempt_id, step=step, stream=stream, offset=offset, at=at, data=data)

    def _requeue_in_flight(self) -> None:
        """Move the unacknowledged messages back to the front of `_unsent`, so that they are sent again."""
        self._unsent.extendleft(reversed(self._in_flight))
        self._in_flight.clear()
        self._last_requeued_number = self._sent_count

    # --- responses from the master ------------------------------------------------------------------------------

    def begin_session(self) -> None:
        """Prepare to resume sending this log after the agent has connected to a master.

        The first message asks how many bytes the master already has.
        """
        self._requeue_in_flight()
        self._sent_count = 0
        self._answered_count = 0
        self._last_requeued_number = 0
        if self._state not in {StreamSendState.REFUSED, StreamSendState.CLOSED}:  # these states apply to all masters
            self._state = StreamSendState.UNASKED
        self._retry_at = _AT_ONCE

    def on_ack(self, ack: OutputAck, *, at: int) -> None:
        """Handle the master's answer that it has stored the first `ack.length` bytes of the stream."""
        self._answered_count += 1
        has_stored_more = ack.length > self.acked
        if has_stored_more:  # progress ends a refusal; a mere answer to the question about the length does not
            self.refusal = ""
        is_outdated = self._answered_count <= self._last_requeued_number
        if not is_outdated:
            self._on_current_ack(ack, at)
        elif has_stored_more:
            self._drop_acknowledged(ack)

    def _on_current_ack(self, ack: OutputAck, at: int) -> None:
        """Handle the answer to a message that has not been queued again since it was sent."""
        if self._state in {StreamSendState.UNASKED, StreamSendState.ASKED}:
            self._state = StreamSendState.KNOWN
        elif ack.is_gap:  # unrelated to `QueuedGap`: the frame started beyond the master's copy, so send again
            self._requeue_in_flight()
        oldest_sent = self._in_flight[0] if self._in_flight else None  # responses come in order, so `ack` is for it
        if ack.length < self.acked:
            self._mark_lost(ack, at)
        elif isinstance(oldest_sent, QueuedGap):
            self._on_gap_ack(oldest_sent, ack)
        else:
            self._drop_acknowledged(ack)
            if ack.is_full:
                self.refusal = ""
                self._begin_tail()

    def _on_gap_ack(self, gap: QueuedGap, ack: OutputAck) -> None:
        """Handle the answer to a gap. Here, `ack.is_full` means that the master had no room for the gap.

        If the gap covers bytes, later output cannot be stored without it, so the stream is closed. A gap without a
        length shifts no offsets, so the stream can continue without it.
        """
        self.refusal = ""
        has_known_length = gap.length != _UNKNOWN_LENGTH
        if has_known_length and ack.is_full:
            self._close(ack)
            return
        if not has_known_length:  # the gap covers no bytes, so `_drop_acknowledged` would leave it in the queue
            self._in_flight.popleft()
        self._drop_acknowledged(ack)

    def on_refused(self, reason: str, *, is_final: bool, now: float, retry_s: float) -> None:
        """Handle a rejection: send the unacknowledged data again after `retry_s` seconds, or never if `is_final`."""
        self._answered_count += 1
        self._requeue_in_flight()
        if not self.refusal:
            self.refused_since = now
        self.refusal = reason
        self._state = StreamSendState.REFUSED if is_final else StreamSendState.UNASKED
        self._retry_at = now + retry_s

    def _drop_acknowledged(self, ack: OutputAck) -> None:
        """Remove the acknowledged output from the queues.

        A gap of unknown length is removed once the data after it is acknowledged.
        """
        self.acked = ack.length
        self.missing = ack.missing
        for queue in (self._in_flight, self._unsent):
            while queue and queue[0].offset < self.acked:
                first = queue[0]
                taken = min(first.length, self.acked - first.offset)
                if isinstance(first, QueuedChunk):
                    self.held -= taken
                if taken < first.length:
                    first.cut(taken)
                    return
                queue.popleft()

    def _mark_lost(self, ack: OutputAck, at: int) -> None:
        """Queue a gap for bytes that were acknowledged earlier, but that `ack` no longer includes.

        This happens if the masters that stored those bytes were lost.
        """
        self._requeue_in_flight()
        first = self._unsent[0] if self._unsent else None
        if isinstance(first, QueuedGap) and first.reason is GapReason.LOST and first.offset == self.acked:
            first.cut(ack.length - self.acked)  # a negative count, which extends the gap back to `ack.length`
        else:
            self._unsent.appendleft(QueuedGap(ack.length, at, self.acked - ack.length, GapReason.LOST))
        self.acked = ack.length
        self.missing = ack.missing

    def _close(self, ack: OutputAck) -> None:
        """Discard the queued output and all further output, because the master accepts nothing more."""
        self.acked = ack.length
        self.missing = ack.missing
        self._unsent.clear()
        self._in_flight.clear()
        self.held = self.held_back = 0
        self.tail = None
        self._state = StreamSendState.CLOSED


def _is_large(length: int) -> bool:
    """Return whether `length` bytes fill more than three quarters of a frame, which is then sent without delay."""
    return length * 4 > limits.FRAME_BYTES_MAX * 3
