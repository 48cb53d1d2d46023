"""The outbox: buffers step logs until the master acknowledges them, with one size limit for all attempts.

When the outbox is full, `put` waits. The agent then stops reading from the engine or pipe, and eventually the command
itself blocks (backpressure).

Data is dropped only if the master would not store it. Once a stream exceeds the master's size limit, only its last
bytes (the tail) are buffered until the step finishes. The tails of all streams share a separate size limit.

Attempts write with `put`. The session with the master runs `pump`, which sends in the order that `SendSchedule` sets.
"Kept" means stored by the master: `kept` waits for that, and `kept_of` tells how far it has got.

A stream is the stdout or stderr of one step. It is identified by attempt, step and stream number. These attributes of
a stream matter here:

- `held` is the number of bytes that it has in the outbox, without its tail.
- `is_full` means that it has exceeded the master's size limit, and is collecting its tail.
- `takes_all` means that it needs no more space in the outbox, so its writer never waits. A full stream is an example.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Iterable

from pistage.agent.logs.send_schedule import SendSchedule
from pistage.agent.logs.stream import OutputStream, StreamKey
from pistage.background import wait_at_most
from pistage.core import limits
from pistage.value import Mutable
from pistage.wire import GapReason, OutputAck, OutputFrame, OutputGap, OutputRefused, now_ms

__all__ = ["Outbox", "OutputRefusedError", "StreamKey"]

log = logging.getLogger(__name__)

_RETRY_REFUSED_S = 1.0


class OutputRefusedError(Exception):
    """The masters rejected a log stream, permanently or for too long. The message is the master's reason."""


class _WaitingPut(Mutable, kw_only=False, eq=False):
    """A call of `Outbox.put` that is waiting for buffer space."""

    key: StreamKey
    length: int
    has_reservation: bool = False


class Outbox:
    """Buffers the step logs of all attempts until the master acknowledges them.

    The buffer holds at most `bytes_max` bytes. For logs that exceed the master's size limit, only the last bytes are
    retained, in a separate budget of `tails_bytes_max`. A step fails if the master keeps rejecting its log for `wait_s`
    seconds.
    """

    def __init__(
        self,
        *,
        wait_s: float,
        bytes_max: int = limits.OUTBOX_BYTES_MAX,
        tails_bytes_max: int = limits.LOG_TAILS_BYTES_MAX,
    ) -> None:
        self._wait_s = wait_s
        self._bytes_max = bytes_max
        self._tails_bytes_max = tails_bytes_max
        self._held = 0  # the buffered bytes of all streams, plus the space reserved for waiting calls
        self._streams: dict[StreamKey, OutputStream] = {}
        self._streams_with_tail: dict[StreamKey, OutputStream] = {}
        self._waiting_puts: deque[_WaitingPut] = deque()  # in order of arrival
        # The futures that `_wake` resolves. `put` waits on one for space, and `kept` for an acknowledgement.
        self._waiters: defaultdict[StreamKey, list[asyncio.Future[None]]] = defaultdict(list)
        self._schedule = SendSchedule(self._streams)

    @property
    def held_bytes(self) -> int:
        """Return how many bytes of step logs are buffered until the master acknowledges them.

        The separately buffered last bytes of logs that exceed the size limit are not counted.
        """
        return self._held

    # --- called by attempts ------------------------------------------------------------------------------------

    def open(self, key: StreamKey, *, is_new: bool, kept: tuple[int, int] = (0, 0)) -> None:
        """Start tracking a log stream (a step's stdout or stderr) that is to be sent to the master.

        Unless `is_new` is set, the master may already have part of the stream, so it is first asked how much. To
        continue after an agent restart, pass as `kept` the position that `kept_of` returned before the restart.
        """
        self._streams[key] = OutputStream(key, is_new=is_new, kept=kept)

    def reopen(self, key: StreamKey) -> None:
        """Allow more output on a log stream that was marked as complete, for example because the step runs another
        command.
        """
        if stream := self._streams.get(key):
            stream.is_ended = False

    def drop(self, keys: Iterable[StreamKey]) -> None:
        """Stop sending the step logs identified by `keys`, and discard their buffered data."""
        for key in keys:
            if stream := self._streams.pop(key, None):
                self._held -= stream.held
                self._streams_with_tail.pop(key, None)
                self._schedule.remove(key)
                self._wake(key)
        self._admit_waiting()

    async def put(self, key: StreamKey, offset: int, data: bytes, *, at: int | None = None) -> None:
        """Buffer a step's output for sending to the master, waiting first if the buffer is full.

        `key` identifies the log stream, and `offset` is the position of `data` in that stream. `at` is its timestamp
        in Unix milliseconds, by default the current time.
        """
        stream = self._require_stream(key)
        reserved_bytes = 0
        must_queue = bool(self._waiting_puts) or not self._has_room(len(data))  # earlier calls go first
        if must_queue and not stream.takes_all:
            reserved_bytes = await self._reserve(stream, len(data))
        counted_bytes = stream.held + reserved_bytes  # what `_held` already includes for this stream
        may_be_due_earlier = stream.add(offset, data, at=at or now_ms(), now=time.monotonic())
        if may_be_due_earlier or stream.is_full or reserved_bytes:
            self._update_after_change(stream, counted_bytes)
        else:  # a shortcut for the common case: nothing to reschedule, no tail to trim and no reservation to release
            self._held += stream.held - counted_bytes

    def note_gap(self, key: StreamKey, offset: int, reason: GapReason) -> None:
        """Queue a marker that an unknown amount of output is missing from the log stream `key`.

        `offset` is the marker's position, which must be the current end of the stream.
        """
        stream = self._require_stream(key)
        stream.add_gap(offset, reason, at=now_ms())
        self._update_after_change(stream, stream.held)  # a marker takes no space, so `held` is unchanged

    def end(self, key: StreamKey) -> None:
        """Mark the stream as complete, so that its remaining data is sent immediately."""
        if stream := self._streams.get(key):
            held_before = stream.held
            stream.is_ended = True
            self._update_after_change(stream, held_before)

    async def kept(self, key: StreamKey) -> None:
        """End a log stream, and wait until the master has stored it durably, or as much of it as the master accepts.

        Raises OutputRefusedError if the master rejects the stream.
        """
        self.end(key)
        while not (stream := self._require_stream(key)).is_settled:
            await self._wait_for_change(stream)

    def kept_of(self, key: StreamKey) -> tuple[int, int]:
        """Return how far the master has stored the log stream `key`: the acknowledged length in bytes, and how many of
        those bytes are recorded as missing.
        """
        stream = self._streams.get(key)
        return (stream.acked, stream.missing) if stream else (0, 0)

    # --- called by the session ---------------------------------------------------------------------------------

    def begin_session(self) -> None:
        """Prepare to resume sending logs after the agent has connected to a master.

        Each log stream first asks how many of its bytes the master already has.
        """
        for stream in self._streams.values():
            stream.begin_session()
            self._schedule.update(stream, time.monotonic())

    async def pump(self, send: Callable[[OutputFrame | OutputGap], Awaitable[None]]) -> None:
        """Keep sending buffered step logs to the master as they become due, until cancelled.

        The callback `send` transmits one message, and waits while the socket's buffer is full.
        """
        while True:
            self._schedule.has_changed.clear()
            if (message := self._next_message(time.monotonic())) is not None:
                await send(message)
                continue
            alarm_at = self._schedule.next_alarm_at()
            timeout_s = None if alarm_at is None else max(0.0, alarm_at - time.monotonic())
            await wait_at_most(self._schedule.has_changed, timeout_s)

    def on_ack(self, ack: OutputAck) -> None:
        """Handle an acknowledgement, which states how much the master has stored and whether it accepts more."""
        stream = self._streams.get(StreamKey(ack.attempt_id, ack.step, ack.stream))
        if stream is None:
            return
        held_before = stream.held
        acked_before = stream.acked
        took_all_before = stream.takes_all
        stream.on_ack(ack, at=now_ms())
        if stream.acked < acked_before:
            lost_bytes = acked_before - stream.acked
            log.warning("attempt=%s step=%s the masters lost %d bytes of the log", ack.attempt_id, ack.step, lost_bytes)
        if stream.takes_all and not took_all_before:
            log.info(
                "attempt=%s step=%s the log exceeds its limit: of the rest, only the end is stored",
                ack.attempt_id,
                ack.step,
            )
        self._update_after_change(stream, held_before)
        self._wake(stream.key)

    def on_refused(self, refused: OutputRefused) -> None:
        """Handle the master's refusal to store a step's log.

        Unless the refusal is permanent, sending is retried for as long as the outbox's timeout (`wait_s`) allows.
        """
        stream = self._streams.get(StreamKey(refused.attempt_id, refused.step, refused.stream))
        if stream is None:
            return
        stream.on_refused(refused.reason, is_final=refused.is_final, now=time.monotonic(), retry_s=_RETRY_REFUSED_S)
        self._update_after_change(stream, stream.held)
        self._wake(stream.key)

    def _next_message(self, now: float) -> OutputFrame | OutputGap | None:
        return self._schedule.take_message(now)

    # --- buffer space --------------------------------------------------------------------------------------------

    async def _reserve(self, stream: OutputStream, length: int) -> int:
        """Wait until the outbox has space for `length` bytes, and reserve it.

        Waiting writers are served in order of arrival.

        Return the number of bytes reserved, which is 0 if the stream stopped needing buffer space during the wait.
        """
        waiting = _WaitingPut(stream.key, length)
        self._waiting_puts.append(waiting)
        try:
            while not waiting.has_reservation and not stream.takes_all:
                await self._wait_for_change(stream)
            self._require_stream(stream.key)
        except BaseException:
            if waiting.has_reservation:  # give back the reserved space
                self._held -= length
            raise
        finally:
            if not waiting.has_reservation:
                self._waiting_puts.remove(waiting)
            self._admit_waiting()
        return length if waiting.has_reservation else 0

    def _has_room(self, length: int) -> bool:
        # An empty outbox accepts any length. Otherwise data that exceeds the limit would wait forever.
        return not self._held or self._held + length <= self._bytes_max

    def _admit_waiting(self) -> None:
        """Reserve space for the waiting calls of `put` that now fit, in order of arrival, and wake them."""
        while self._waiting_puts and self._has_room(self._waiting_puts[0].length):
            waiting = self._waiting_puts.popleft()
            waiting.has_reservation = True
            self._held += waiting.length
            self._wake(waiting.key)

    def _update_after_change(self, stream: OutputStream, counted_bytes: int) -> None:
        """Update the outbox's total size and the schedule after `stream` has changed, and admit waiting writers.

        `counted_bytes` is what the total included for this stream before the change.
        """
        if stream.is_full:
            self._trim_tails(stream)
        else:
            self._streams_with_tail.pop(stream.key, None)
        self._held += stream.held - counted_bytes
        self._schedule.update(stream, time.monotonic())
        if self._waiting_puts:
            self._admit_waiting()

    def _trim_tails(self, stream: OutputStream) -> None:
        """Trim the stream's tail to an equal share of the tails' budget. A new tail shrinks the share of all others."""
        is_new = stream.key not in self._streams_with_tail
        self._streams_with_tail[stream.key] = stream
        bytes_max = min(limits.LOG_TAIL_BYTES_MAX, self._tails_bytes_max // len(self._streams_with_tail))
        streams_to_trim = list(self._streams_with_tail.values()) if is_new else [stream]
        for stream_to_trim in streams_to_trim:
            stream_to_trim.trim_tail(bytes_max)
        if stream.is_ended:
            stream.end_tail(now_ms())
            del self._streams_with_tail[stream.key]

    # --- waiting for a stream ------------------------------------------------------------------------------------

    async def _wait_for_change(self, stream: OutputStream) -> None:
        """Wait until `_wake` is called for the stream. Raise OutputRefusedError if a refusal lasts too long."""
        self._require_stream(stream.key)
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        waiters = self._waiters[stream.key]
        waiters.append(waiter)
        try:
            timeout_s = max(0.0, self._refusal_wait_left_s(stream)) if stream.refusal else None
            async with asyncio.timeout(timeout_s):
                await waiter
        except TimeoutError:
            raise OutputRefusedError(stream.refusal) from None
        finally:
            if waiter in waiters:
                waiters.remove(waiter)

    def _wake(self, key: StreamKey) -> None:
        """Wake the coroutines that are waiting for progress on the log stream `key`, such as an acknowledgement from
        the master.
        """
        for waiter in self._waiters.pop(key, ()):
            if not waiter.done():
                waiter.set_result(None)

    def _require_stream(self, key: StreamKey) -> OutputStream:
        """Return the stream. Raise OutputRefusedError if it was dropped, or rejected permanently or for too long."""
        stream = self._streams.get(key)
        if stream is None:
            raise OutputRefusedError("the attempt was abandoned")
        if stream.is_hopeless or (stream.refusal and self._refusal_wait_left_s(stream) <= 0):
            raise OutputRefusedError(stream.refusal)
        return stream

    def _refusal_wait_left_s(self, stream: OutputStream) -> float:
        return stream.refused_since + self._wait_s - time.monotonic()
