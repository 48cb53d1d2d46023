"""Reads a container's attached output stream, without losing output when the container exits.

While the container runs, output is read only as fast as the consumer accepts it. Two seconds after the container exits,
Docker before 24.0 closes the container's pipes. If a slow client has blocked the engine, any output that is still in
the pipes is lost, and is missing from the engine's log too. Only the output in the engine's buffer for that client
survives, which is up to a megabyte.

After the exit, this module therefore quickly reads and buffers the output that the engine's buffer cannot hold. If that
takes too long, or if the exit cannot be detected, it disconnects to unblock the engine. The rest is then read from the
engine's log, which is slower.
"""

from __future__ import annotations

import array
import asyncio
import contextlib
import fcntl
import termios
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from typing import Final, NamedTuple

from pistage.agent.runtimes.common.contract import STDERR, STDOUT
from pistage.agent.runtimes.docker.engine.aiodocker_adapter import Message, Stream, hang_up, has_messages, transport_of
from pistage.core import limits

#: The engine's grace period for reading output after a container exits, minus a small margin.
OUTPUT_GRACE_S: Final = 1.9
#: From this API version on (Docker 24.0), the engine waits until the pipes are empty, without a time limit.
DRAINS_PIPES: Final = (1, 43)
_HANG_UP_S: Final = 1.5  # after the exit, disconnect if buffering takes this long; less than `OUTPUT_GRACE_S`
_LOOK_EVERY_S: Final = 0.25
_NOT_SAFE_YET: Final = 0  # the value of `AttachedOutput.safe_ns` while the client may still block the engine
_BEHIND_S: Final = 1.0  # a reader that has not caught up with the output for this long is "behind"
#: The engine buffers up to this many bytes for a client before it stops reading the container's output. A client that
#: lags by less loses nothing.
BLOCKING_BYTES: Final = 1_000_000
#: How much output to read quickly after the container exits, in order to unblock the engine. The engine may hold twice
#: `BLOCKING_BYTES`, so the excess is up to `BLOCKING_BYTES`. The remainder allows for the data that is already in the
#: agent and the socket, which must be read first.
_ENOUGH_BYTES: Final = 1536 * limits.KIB


class _ReadProgress(NamedTuple):
    """How many bytes of output had been read at a monotonic time."""

    at_s: float
    read_bytes: int


class UrgentReads:
    """Pauses the reading of other containers' output while the output of an exited container is being read.

    That output takes priority because the container engine discards it shortly after the exit.
    """

    def __init__(self) -> None:
        self._claim_count = 0
        self._no_claims = asyncio.Event()
        self._no_claims.set()

    @contextlib.contextmanager
    def claim(self) -> Iterator[None]:
        """Pause the reading of other containers' output for the duration of the `with` block, so that the caller's read
        has priority.
        """
        self._claim_count += 1
        self._no_claims.clear()
        try:
            yield
        finally:
            self._claim_count -= 1
            if not self._claim_count:
                self._no_claims.set()

    async def give_way(self) -> None:
        """Wait while the output of an exited container is being read, since that output would otherwise be lost.

        Such reads are brief.
        """
        await self._no_claims.wait()


class AttachedOutput:
    """Reads a container's live output from `docker attach`, including the last output before the exit.

    The caller calls `read_out` until the result is None, and finally calls `close`. Meanwhile, it must run two methods
    in the background:

    - `look` monitors the reader, to find out whether it keeps up with the output.
    - `watch` waits for the container's exit, and then buffers the last output.

    Afterwards, two attributes help the caller to judge whether output may have been lost:

    - `safe_ns` is the time from which this client could no longer block the engine, because it had read enough or had
      disconnected. It is in UTC nanoseconds on the agent's clock.
    - `was_behind` is True if this client was lagging so much at that time that it may have been blocking the engine.
    """

    def __init__(self, stream: Stream, urgent: UrgentReads) -> None:
        self.has_hung_up = False
        self.has_process_ended = False
        self.safe_ns: int = _NOT_SAFE_YET
        self.was_behind = False
        self._stream = stream
        self._urgent = urgent
        self._read_lock = asyncio.Lock()
        self._buffered: deque[Message | None] = deque()  # messages read ahead after the exit; None ends the stream
        self._can_detect_exit = True  # assumed until `watch` finds out
        self._read_bytes = 0
        self._last_caught_up = self._progress()  # when no output was pending
        self._recent_progress = deque([self._last_caught_up])  # samples from the last `_BEHIND_S`

    async def read_out(self) -> Message | None:
        """Return the next message, or None at the end of the stream. Raise `OSError` if the connection broke."""
        if not self._buffered:
            await self._urgent.give_way()
            async with self._read_lock:
                if not self._buffered:  # `_hold` may have buffered messages during the wait
                    return await self._read()
        return self._buffered.popleft()

    async def look(self) -> None:
        """Monitor how fast the container's output is read, and disconnect if reading is too slow.

        A slow reader could make the container engine lose the last output when the container exits. The agent
        disconnects only if that exit cannot be detected. The check repeats several times a second, until the
        disconnection or cancellation.
        """
        while True:
            if self._is_caught_up():
                self._last_caught_up = self._progress()
            if not self._can_detect_exit and self._is_too_slow():
                self._hang_up()
                return
            await asyncio.sleep(_LOOK_EVERY_S)

    async def watch(self, process_end: Callable[[], Awaitable[bool]]) -> None:
        """Wait until the container exits, then buffer the remaining output before the engine discards it.

        The callback `process_end` does the waiting. The callback returns False if the exit cannot be detected, and then
        nothing is buffered.
        """
        is_exit_detected = await process_end()
        self.has_process_ended = is_exit_detected
        self._can_detect_exit = is_exit_detected
        if is_exit_detected:
            with contextlib.suppress(OSError), self._urgent.claim():  # `read_out` will get the same error
                await self._hold()

    async def close(self) -> None:
        """Disconnect. A connected client that does not read would block the container and its removal."""
        self._record_safe_time()
        await close(self._stream)

    async def _read(self) -> Message | None:
        message = await self._stream.read_out()
        if message is None:
            self._record_safe_time()
        elif message.stream not in {STDOUT, STDERR}:
            raise OSError(f"the engine reported: {message.data[:200].decode('utf-8', 'replace')}")
        else:
            self._read_bytes += len(message.data)
        return message

    async def _hold(self) -> None:
        """Buffer `_ENOUGH_BYTES` of output, or all that is left. Disconnect if that takes longer than `_HANG_UP_S`."""
        deadline = time.monotonic() + _HANG_UP_S
        target_bytes = self._read_bytes + _ENOUGH_BYTES
        while self._read_bytes < target_bytes:
            async with self._read_lock:
                try:
                    async with asyncio.timeout(_LOOK_EVERY_S):
                        message = await self._read()
                except TimeoutError:  # no data yet, but the stream has not ended
                    continue
                self._buffered.append(message)
            if message is None:
                return
            if time.monotonic() > deadline:
                self._hang_up()
                return
        self._record_safe_time()

    def _record_safe_time(self) -> None:
        """Record that this client cannot block the engine from now on. Only the first call counts."""
        if self.safe_ns == _NOT_SAFE_YET:
            self.safe_ns = time.time_ns()
            backlog_bytes = self._read_bytes - self._last_caught_up.read_bytes
            self.was_behind = self._is_behind() and backlog_bytes >= BLOCKING_BYTES

    def _hang_up(self) -> None:
        if self.safe_ns == _NOT_SAFE_YET:
            self.safe_ns = time.time_ns()
        self.was_behind = True
        self.has_hung_up = True
        hang_up(self._stream)

    def _is_too_slow(self) -> bool:
        """Take a sample. Return whether the reader is behind and has read under `_ENOUGH_BYTES` in the last second.

        A faster reader unblocks the engine within `OUTPUT_GRACE_S`, even if it does not know that the container exited.
        """
        now = self._progress()
        samples = self._recent_progress
        samples.append(now)
        while now.at_s - samples[0].at_s > _BEHIND_S and len(samples) > 1:
            samples.popleft()
        recent_bytes = now.read_bytes - samples[0].read_bytes
        return self._is_behind() and recent_bytes < _ENOUGH_BYTES

    def _progress(self) -> _ReadProgress:
        return _ReadProgress(time.monotonic(), self._read_bytes)

    def _is_behind(self) -> bool:
        return time.monotonic() - self._last_caught_up.at_s > _BEHIND_S

    def _is_caught_up(self) -> bool:
        """Return whether a read is waiting for output, and none is pending in the stream's queue or the socket."""
        transport = transport_of(self._stream)
        if transport is None or not self._read_lock.locked() or has_messages(self._stream):
            return False
        socket = transport.get_extra_info("socket")
        return socket is None or not _unread_bytes(socket.fileno())


async def close(stream: Stream) -> None:
    """Disconnect, ignoring that the engine may have closed the connection already."""
    with contextlib.suppress(AssertionError, OSError):
        await stream.close()


def _unread_bytes(fd: int) -> int:
    """Return the number of unread bytes in a socket."""
    count = array.array("i", [0])
    fcntl.ioctl(fd, termios.FIONREAD, count)
    return count[0]
