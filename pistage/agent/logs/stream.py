"""The state machine that sends one log stream (a step's stdout or stderr) to the master.

It tracks queued data, unacknowledged messages and the master's responses. It performs no I/O: the `outbox` module does
all waiting and reads the clock.

A message is either log data (a frame) or a marker for missing output (a gap). The master responds to every message
exactly once and in order, so responses are matched to messages by counting. A gap is sent only after all earlier
messages are acknowledged, and later data waits for the gap's response. A response to a gap can therefore never be
confused with a response to a frame.

Output moves from the queue `_waiting` to the queue `_under_way` when it is sent, and is dropped when it is
acknowledged. To resend it, `_rewind` moves it back. After the master has reported its size limit, output goes to a
third queue, `tail`, of which only the end is kept. Every `offset` is a byte position in the whole stream.

A log that exceeds the limit gets two gaps. The first is sent at once, has no length, and marks where the log stops. The
second is sent by `end_tail`, when the number of omitted bytes is known. It makes the master accept the tail.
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
_UNDER_WAY_MAX = 16
#: The length of a gap for which the amount of missing output is not known.
_UNKNOWN_LENGTH = 0
#: A monotonic time that has always passed, so that a message that is due then is sent immediately.
_AT_ONCE = 0.0


class StreamSendState(StrEnum):
    """The stage that sending one log to the master has reached: asking how much the master already has, sending data,
    or stopped for good.
    """

    UNASKED = "unasked"  # the master must be queried for its length before data is sent
    ASKED = "asked"
    KNOWN = "known"  # data is being sent and acknowledged
    REFUSED = "refused"  # rejected permanently: the step fails
    CLOSED = "closed"  # the master accepts nothing more, not even gaps


class StreamKey(NamedTuple):
    """Identifies one log stream by attempt, step and `stream`, which is 1 for stdout and 2 for stderr."""

    attempt_id: str
    step: str
    stream: int


class QueuedChunk(Mutable, kw_only=False):
    """A contiguous range of log output that is waiting to be sent to the master.

    `offset` is its position in the log stream.

    It is stored as a list of separate writes, which are joined only once, for sending.
    """

    offset: int
    at: int  # milliseconds UTC
    due: float  # monotonic seconds; more data may be added until then
    pieces: list[bytes]
    length: int

    @property
    def end(self) -> int:
        return self.offset + self.length

    def add(self, data: bytes) -> None:
        """Append `data` to this range of log output that is waiting to be sent."""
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
    """A queued marker for missing log output. `length` may be `_UNKNOWN_LENGTH`."""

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


class OutputStream:
    """Tracks the upload of one log (a step's stdout or stderr) to the master.

    It records which bytes are queued, in flight and acknowledged. `due` returns when to send the next message, and must
    be checked again after every other method call.

    Once the log reaches the master's size limit, further output is collected in the buffer `tail`. `trim_tail` discards
    the older bytes in that buffer, and `end_tail` queues the remaining bytes for sending. `held_back` counts the bytes
    in `tail`, and `held` those in the other two queues.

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
        self.acked = acked  # bytes that the master has stored durably
        self.missing = missing  # bytes of `acked` that are gaps
        self.end = acked  # total bytes printed
        self.held = 0  # bytes waiting to be sent or acknowledged
        self.held_back = 0  # bytes in the tail
        self.tail: deque[QueuedChunk | QueuedGap] | None = None  # None unless the log is at the master's size limit
        self.is_ended = False  # nothing more is printed, so everything is due
        self.refusal = ""  # the master's reason for rejecting messages, or "" while it accepts them
        self.refused_since = 0.0  # monotonic seconds; valid only while `refusal` is set
        self._is_new = is_new
        # No master has data of a new stream, so there is no need to ask for its length.
        self._state = StreamSendState.KNOWN if is_new else StreamSendState.UNASKED
        self._waiting: deque[QueuedChunk | QueuedGap] = deque()
        self._under_way: deque[QueuedChunk | QueuedGap] = deque()
        self._sent = self._answered = 0  # how many messages were sent and answered on the current connection
        # The messages up to this number have been queued again, so their original responses are out of date.
        self._last_superseded = 0
        # The earliest monotonic time for sending. It means "now", except during the pause after a rejection.
        self._retry_at = _AT_ONCE
        self._sent_at = 0.0  # when the latest message was sent, in monotonic seconds

    @property
    def is_over(self) -> bool:
        """Return whether the master accepts nothing more for this log stream, not even markers for missing output
        (gaps).
        """
        return self._state is StreamSendState.CLOSED

    @property
    def is_hopeless(self) -> bool:
        """Return whether the master has rejected the stream permanently."""
        return self._state is StreamSendState.REFUSED

    @property
    def is_full(self) -> bool:
        """Return whether this log has reached the master's size limit.

        From then on, only the last bytes of the output are retained for sending.
        """
        return self.tail is not None

    @property
    def takes_all(self) -> bool:
        """Return whether a step can write to this log stream without ever waiting for buffer space.

        This is true once the log has reached the master's size limit, or the stream is closed. The agent then discards
        the output, except possibly its last bytes.
        """
        return self.is_full or self.is_over

    @property
    def is_settled(self) -> bool:
        """Return whether the master has received the whole stream, or as much of it as the master accepts."""
        if self.is_over:
            return True
        if self._waiting or self._under_way or self.tail is not None or self.acked < self.end:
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
        queue = self._waiting if self.tail is None else self.tail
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
        """Queue a marker that an unknown amount of output is missing from the log at `offset`, which must be its
        current end.
        """
        if self.acked <= offset and not self.is_over:
            queue = self._waiting if self.tail is None else self.tail
            queue.append(QueuedGap(offset, at, length=_UNKNOWN_LENGTH, reason=reason))

    # --- the tail -----------------------------------------------------------------------------------------------

    def trim_tail(self, bytes_max: int) -> None:
        """Keep only the last `bytes_max` bytes of the output that was printed after the master's size limit was
        reached.
        """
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
        """Queue the last bytes of a log that exceeded the master's size limit, so that they are sent.

        Beyond that limit, the agent retains only the end of the output. The retained bytes are queued after a marker
        for the omitted bytes.
        """
        assert self.tail is not None, "the stream is not full"
        gap_start = self._waiting[-1].end if self._waiting else self.acked
        if self.end - self.held_back == gap_start:
            # Nothing was omitted, but the master accepts a tail only after a gap, so omit one byte.
            self.trim_tail(self.held_back - 1)
        at = self.tail[0].at if self.tail else at
        tail_start = self.end - self.held_back
        self._waiting.append(QueuedGap(gap_start, at, tail_start - gap_start, GapReason.LIMIT))
        self._waiting.extend(self.tail)
        self.held += self.held_back
        self.held_back = 0
        self.tail = None

    def _begin_tail(self) -> None:
        """Move all unacknowledged output to the tail, and queue only a gap that marks where the log hit its limit."""
        self._rewind()
        at = self._waiting[0].at if self._waiting else 0
        self.tail = self._waiting
        self._waiting = deque([QueuedGap(self.acked, at, length=_UNKNOWN_LENGTH, reason=GapReason.LIMIT)])
        self.held_back = self.held
        self.held = 0

    # --- sending ------------------------------------------------------------------------------------------------

    def due(self) -> float | None:
        """Return when this log's next message should be sent to the master, in monotonic seconds.

        Return None if nothing can be sent until something changes, such as new output or a response from the master.
        """
        match self._state:
            case StreamSendState.UNASKED:
                needs_masters_length = bool(self._waiting) or (self.is_ended and not self.is_settled)
                return self._retry_at if needs_masters_length else None
            case StreamSendState.KNOWN:
                return self._next_due()
            case StreamSendState.ASKED | StreamSendState.REFUSED | StreamSendState.CLOSED:
                return None

    def _next_due(self) -> float | None:
        """Return the monotonic time at which the first queued log message may be sent.

        Return None if the queue is empty, or if the message must wait for the master to acknowledge earlier ones.
        """
        awaits_gap_response = bool(self._under_way) and isinstance(self._under_way[0], QueuedGap)
        if not self._waiting or awaits_gap_response or len(self._under_way) >= _UNDER_WAY_MAX:
            return None
        first = self._waiting[0]
        if isinstance(first, QueuedGap):  # a gap waits until all earlier messages are answered
            return self._retry_at if self._answered >= self._sent else None
        if self.is_ended or len(self._waiting) > 1 or _is_large(first.length):
            return self._retry_at
        # As in Nagle's algorithm (RFC 896), small frames wait while an acknowledgement is outstanding. The busier the
        # masters are, the fewer frames they receive.
        return None if self._under_way else max(self._retry_at, first.due)

    def take(self, *, at: int, now: float) -> OutputFrame | OutputGap:
        """Return this log's next message for the master, and record it as sent.

        The message is log data, a marker for missing output, or an empty message that asks how much the master already
        has. `at` is the current UTC time in milliseconds, and `now` is monotonic seconds.
        """
        self._sent += 1
        self._sent_at = now
        if self._state is StreamSendState.UNASKED:
            self._state = StreamSendState.ASKED
            return self._frame(0, at, b"")  # an empty frame asks for the length of the master's copy
        item = self._waiting.popleft()
        self._under_way.append(item)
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

    def _rewind(self) -> None:
        """Move the log messages that were sent but not acknowledged back to the front of the queue, so that they are
        sent again.
        """
        self._waiting.extendleft(reversed(self._under_way))
        self._under_way.clear()
        self._last_superseded = self._sent

    # --- responses from the master ------------------------------------------------------------------------------

    def begin_session(self) -> None:
        """Prepare to resume sending this log after the agent has connected to a master.

        The first message asks how many bytes the master already has.
        """
        self._rewind()
        self._sent = self._answered = self._last_superseded = 0
        if self._state not in {StreamSendState.REFUSED, StreamSendState.CLOSED}:  # these states apply to all masters
            self._state = StreamSendState.UNASKED
        self._retry_at = _AT_ONCE

    def on_ack(self, ack: OutputAck, *, at: int) -> None:
        """Handle the master's acknowledgement that it has stored the first `ack.length` bytes of this log, and drop
        them from the buffer.

        The acknowledgement may also show that data must be resent, that stored data was lost, or that the log has
        reached its size limit.
        """
        self._answered += 1
        has_stored_more = ack.length > self.acked
        if has_stored_more:  # progress ends a refusal; a mere answer to the question about the length does not
            self.refusal = ""
        is_outdated = self._answered <= self._last_superseded  # the message was queued again, and gets another response
        if is_outdated:
            if has_stored_more:
                self._drop_acknowledged(ack)
            return
        if self._state in {StreamSendState.UNASKED, StreamSendState.ASKED}:
            self._state = StreamSendState.KNOWN
        elif ack.is_gap:  # unrelated to `QueuedGap`: the frame started beyond the master's copy, so send again
            self._rewind()
        oldest_sent = self._under_way[0] if self._under_way else None  # responses come in order, so `ack` is for it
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
        """Handle the master's acknowledgement of `gap`, a marker for output that is missing from the log.

        Here, `ack.is_full` means that the master had no room for the marker. If the marker covers bytes, later output
        cannot be stored without it, so the stream is closed. A marker without a length shifts no offsets, so the stream
        can continue without it.
        """
        self.refusal = ""
        has_known_length = gap.length != _UNKNOWN_LENGTH
        if has_known_length and ack.is_full:
            self._give_up(ack)
            return
        if not has_known_length:  # the gap covers no bytes, so `_drop_acknowledged` would leave it in the queue
            self._under_way.popleft()
        self._drop_acknowledged(ack)

    def on_refused(self, reason: str, *, is_final: bool, now: float, retry_s: float) -> None:
        """Handle the master's rejection of a message of this log stream: prepare to send the unacknowledged data again
        after `retry_s` seconds.

        With `is_final`, the rejection is permanent and nothing is sent again.
        """
        self._answered += 1
        self._rewind()
        if not self.refusal:
            self.refused_since = now
        self.refusal = reason
        self._state = StreamSendState.REFUSED if is_final else StreamSendState.UNASKED
        self._retry_at = now + retry_s

    def _drop_acknowledged(self, ack: OutputAck) -> None:
        """Remove from the send queues the log output that the master has acknowledged in `ack`.

        A queued marker for missing output may have an unknown length. Such a marker is removed once the data that
        follows the marker is acknowledged.
        """
        self.acked = ack.length
        self.missing = ack.missing
        for queue in (self._under_way, self._waiting):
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
        """Mark part of the log as missing, because the master has lost bytes that it had acknowledged.

        The loss is detected when `ack` reports a shorter log than an earlier acknowledgement did. This happens if the
        masters that stored those bytes were lost.
        """
        self._rewind()
        first = self._waiting[0] if self._waiting else None
        if isinstance(first, QueuedGap) and first.reason is GapReason.LOST and first.offset == self.acked:
            first.cut(ack.length - self.acked)  # a negative count, which extends the gap back to `ack.length`
        else:
            self._waiting.appendleft(QueuedGap(ack.length, at, self.acked - ack.length, GapReason.LOST))
        self.acked = ack.length
        self.missing = ack.missing

    def _give_up(self, ack: OutputAck) -> None:
        """Stop sending this log stream, because the master accepts nothing more, not even a marker for missing output.

        Buffered data is discarded, and all further output counts as missing.
        """
        self.acked = ack.length
        self.missing = ack.missing
        self._waiting.clear()
        self._under_way.clear()
        self.held = self.held_back = 0
        self.tail = None
        self._state = StreamSendState.CLOSED


def _is_large(length: int) -> bool:
    """Return whether `length` bytes fill more than three quarters of a frame, which is then sent without delay."""
    return length * 4 > limits.FRAME_BYTES_MAX * 3
