"""The channel, which multiplexes the streams of many programs in a container over one connection (channel.c).

Each program occupies a numbered slot. A frame has a kind, a slot and a value, and some kinds are followed by data. For
example, a program that prints "hi" causes these frames in its slot:

    agent                      supervisor
    OPEN  user, command line
    CREDIT 524288
                               OPEN   0 (started)
                               OUTPUT "hi"
                               EXIT   0
    CLOSE
                               CLOSE  (the slot is free again)

Both directions have flow control: a side may send only as many bytes as its peer has granted it credit for, and the
window is the most credit that can be outstanding. The agent grants new credit when it has consumed output, and the
supervisor when it has passed on input.

A step can replace the supervisor, so a frame that is unexpected or exceeds a window ends the channel.
See docs/internals/decisions/0038-supervisor-channel.md.
"""

from __future__ import annotations

import asyncio
import struct
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from typing import Any, Final, NamedTuple
from weakref import WeakValueDictionary

from pistage.agent.runtimes.common.contract import ShellPipes
from pistage.agent.runtimes.supervisor.frames import encode_words
from pistage.agent.runtimes.supervisor.listed_files import SupervisorCommandOutput
from pistage.background import running
from pistage.core import limits

#: A frame's header: the kind, the number of a slot, and a value. The supervisor's frames also end with NUL, so that an
#: engine's error message cannot complete one.
_HEAD: Final = struct.Struct(">cBI")
# The kinds of frames. The comments say what the header's value means.
_OPEN: Final = b"O"  # the size of the user and command line that follow; in the response, _STARTED or an error number
_INPUT = b"0"  # standard input: the size of the data that follows
_OUTPUTS = (b"1", b"2")  # standard output and standard error: likewise
_CREDIT: Final = b"A"  # the peer may send this many more bytes
_EXIT: Final = b"X"  # the exit code, after all output
_CLOSE: Final = b"C"  # closes the program's streams; the response frees the slot
_PING: Final = b"P"
# As in channel.c.
_SLOTS_MAX = 64
_INPUT_WINDOW = 2**21
_CHUNK_BYTES_MAX = 65_536
_FRAME_COST = 128  # the credit that an output frame uses up in addition to its data
_STARTED: Final = 0  # the value in the response to `_OPEN` if the program has started
UNKNOWN_USER = 4096  # the error number in the response to `_OPEN` if the user does not exist
_OUTPUT_WINDOW: Final = 512 * limits.KIB
_CLOSED: Final = "the channel to its container was closed"
_PING_S: Final = 15.0
_PINGS_MAX: Final = 4  # pings are counted instead of seconds, so that a stall of the agent does not look like a hang

#: Returns a context manager, such as a timeout, that is entered around each wait for progress.
WaitLimit = Callable[[], AbstractAsyncContextManager[object]]


class OpenChannels:
    """Runs the channels to containers until each ends with its container.

    `broken` is the exception type to raise for a channel that has ended. `begin` starts a background task, or returns
    None if the agent is stopping.
    """

    def __init__(
        self, broken: type[Exception], begin: Callable[[Coroutine[Any, Any, None]], asyncio.Task[None] | None]
    ) -> None:
        self._broken = broken
        self._start_task = begin
        self._channels: dict[asyncio.Task[None], _OpenChannel] = {}  # by the task that runs it
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    def find(self, container: str) -> SupervisorChannel | None:
        """Return a channel with a free slot to the container with this id."""
        for its_container, channel in self._channels.values():
            if its_container == container and channel.has_free_slot:
                return channel
        return None

    async def ensure(
        self,
        container: str,
        connect: Callable[[], Awaitable[ShellPipes]],
        is_paused: Callable[[], Awaitable[bool]] | None = None,
    ) -> SupervisorChannel:
        """Return a channel with a free slot to a container, and open one with `connect` if necessary."""
        async with self._locks.setdefault(container, asyncio.Lock()):
            if (channel := self.find(container)) is None:
                channel = SupervisorChannel(await connect(), self._broken)
                if (task := self._start_task(channel.run(is_paused))) is None:
                    raise self._broken("the agent is stopping")
                self._channels[task] = _OpenChannel(container, channel)
                task.add_done_callback(self._channels.pop)
        return channel

    def end(self, container: str) -> None:
        """End the channels to a container, in the background."""
        for task, (its_container, channel) in self._channels.items():
            if its_container == container and not channel.end_reason:
                channel.end_reason = _CLOSED
                # Let the task start first. If it were cancelled before that, it would never close its connection.
                task.get_loop().call_soon(task.cancel)

    async def close(self) -> None:
        cancelled = [task for task in self._channels if task.cancel()]
        if cancelled:
            await asyncio.wait(cancelled)


class SupervisorChannel:
    """The agent's side of a channel. Once it has ended, it has an `end_reason`, and its processes raise `broken`."""

    def __init__(self, pipes: ShellPipes, broken: type[Exception]) -> None:
        self._pipes = pipes
        self.broken = broken
        self._slots: dict[int, ChannelProcess] = {}
        # The ping intervals since the last frame arrived. While it is not 0, each write includes a ping.
        self._silent_intervals = 0
        self._unanswered_pings = 0  # ping frames that were sent and still await their response
        self.received_bytes = 0
        self.has_frames = asyncio.Event()  # set when there is something to send
        self.end_reason = ""

    @property
    def has_free_slot(self) -> bool:
        return not self.end_reason and len(self._slots) < _SLOTS_MAX

    def start(self, words: Sequence[str], user: str = "") -> ChannelProcess:
        """Start a program in a free slot, as `user` or as the channel's own user. The caller must close the result."""
        number = min(set(range(_SLOTS_MAX)) - set(self._slots))
        self._slots[number] = ChannelProcess(self, number, encode_words(user, *words))
        return self._slots[number]

    async def run(self, is_paused: Callable[[], Awaitable[bool]] | None = None) -> None:
        """Relay frames until the connection ends or hangs, or the container violates the protocol."""
        reason = _CLOSED
        try:
            async with running(self._write_frames(), self._ping(is_paused)):
                await self._read_frames()
        except (ConnectionError, self.broken) as error:
            reason = str(error) or reason
        finally:
            self.end_reason = reason
            for process in self._slots.values():
                process.has_changed.set()
            await self._pipes.close()

    async def _ping(self, is_paused: Callable[[], Awaitable[bool]] | None) -> None:
        """Make `_write_frames` send a ping in every interval. Raise ConnectionError if the container stops answering.

        A paused container cannot answer, so the count of silent intervals restarts while `is_paused` returns True.
        """
        while self._silent_intervals <= _PINGS_MAX:
            await asyncio.sleep(_PING_S)
            if self._silent_intervals and is_paused and await is_paused():
                self._silent_intervals = 0
            self._silent_intervals += 1
            self.has_frames.set()
        raise ConnectionError(f"its container has not answered for {_PINGS_MAX * _PING_S:g} s")

    async def _write_frames(self) -> None:
        while True:
            await self.has_frames.wait()
            self.has_frames.clear()
            frames = b"".join([process.take_frames() for process in self._slots.values()])
            if self._silent_intervals:
                self._unanswered_pings += 1
                frames += _HEAD.pack(_PING, 0, 0)
            await self._pipes.write(frames)

    async def _read_frames(self) -> None:
        unread = b""
        while data := await self._pipes.read():
            self.received_bytes += len(data)
            unread = self._accept_complete_frames(unread + data)

    def _accept_complete_frames(self, unread: bytes) -> bytes:
        """Apply each complete frame in `unread`, and return the remaining bytes. A frame is a header, data and NUL."""
        at = 0
        while len(unread) - at > _HEAD.size:
            kind, number, value = _HEAD.unpack_from(unread, at)
            data_size = value if kind in _OUTPUTS else 0
            if data_size > _CHUNK_BYTES_MAX:
                raise _unexpected_output(unread, at)
            data_at = at + _HEAD.size
            nul_at = data_at + data_size
            if nul_at >= len(unread):  # the frame has not fully arrived
                break
            if unread[nul_at] != 0 or not self._accept(kind, number, value, unread[data_at:nul_at]):
                raise _unexpected_output(unread, at)
            at = nul_at + 1
            self._silent_intervals = 0
        return unread[at:]

    def _accept(self, kind: bytes, number: int, value: int, data: bytes) -> bool:
        """Apply a frame for the slot `number`, and return whether it was valid."""
        if kind == _PING:
            self._unanswered_pings -= 1
            return self._unanswered_pings >= 0
        if (process := self._slots.get(number)) is None:
            return False
        if kind == _CLOSE and process.is_closed:
            del self._slots[number]
            return True
        return process.accept(kind, value, data)


class ChannelProcess:
    """A program that was started through a channel.

    It implements two protocols. As `SupervisorCommandStreams`, `read_out` and `write_in` raise the channel's `broken`
    error once the channel has ended. As `ShellPipes`, `read` and `write` treat that as the end of the streams.
    """

    def __init__(self, channel: SupervisorChannel, number: int, request: bytes) -> None:
        self.channel = channel
        self._number = number
        self._unsent_frames: list[bytes | memoryview] = []
        self._open_result: int | None = None  # _STARTED or an error number; None until the supervisor responds
        # The output window is divided among three places, and each byte of it moves through them in this order.
        self._credit_to_grant = _OUTPUT_WINDOW  # the next `take_frames` sends it
        self._supervisor_credit = 0  # granted, and not used yet
        self._unread_output: deque[SupervisorCommandOutput] = deque()
        # Input counts against its window in two places.
        self._unsent_input_bytes = 0  # in `_unsent_frames`
        self._unconfirmed_input_bytes = 0  # sent, but not yet passed on to the program
        self._write_lock = asyncio.Lock()
        self.has_changed = asyncio.Event()
        self.is_closed = False
        self.code: int | None = None
        self._send(_OPEN, request)

    async def started(self) -> int:
        """Wait for the start, and return 0, a Linux error number or `UNKNOWN_USER`."""
        await self._wait_until(lambda: self._open_result is not None)
        return self._open_result or 0

    async def read_out(self) -> SupervisorCommandOutput | None:
        """Return the next output, or None once the program has exited with `code`."""
        await self._wait_until(lambda: bool(self._unread_output) or self.code is not None)
        if not self._unread_output:
            return None
        self._credit_to_grant += len(self._unread_output[0].data) + _FRAME_COST
        if self._credit_to_grant >= _OUTPUT_WINDOW // 4:  # grant credit in batches, not for each frame
            self.channel.has_frames.set()
        return self._unread_output.popleft()

    async def write_in(self, data: bytes, limit: WaitLimit = nullcontext) -> None:
        """Write to the program's standard input, and wait until all of it is in the pipe."""
        size = _INPUT_WINDOW // 4  # of one frame
        async with self._write_lock:
            for at in range(0, len(data), size):
                await self._wait_until(lambda: self._pending_input_bytes + size <= _INPUT_WINDOW, limit)
                chunk = memoryview(data)[at : at + size]
                self._send(_INPUT, chunk)
                self._unsent_input_bytes += len(chunk)
            await self._wait_until(lambda: self._pending_input_bytes == 0, limit)

    async def read(self) -> bytes:
        """Return the next output, or b"" once the program has exited or the channel has ended."""
        with suppress(self.channel.broken):
            if output := await self.read_out():
                return output.data
        return b""

    async def write(self, data: bytes) -> None:
        with suppress(self.channel.broken):
            await self.write_in(data)

    async def close(self) -> None:
        self.drop()

    def drop(self) -> None:
        """Close the program's streams, without signalling it."""
        self._send(_CLOSE, b"")
        self.is_closed = True
        self.has_changed.set()

    def take_frames(self) -> bytes:
        """Return the frames to send.

        Credit counts as granted, and input as sent, only when its frames are taken here. A peer that stops reading
        therefore cannot make the agent buffer more data.
        """
        frames, self._unsent_frames = self._unsent_frames, []
        if self._credit_to_grant and not self.is_closed:
            frames.append(_HEAD.pack(_CREDIT, self._number, self._credit_to_grant))
        self._supervisor_credit += self._credit_to_grant
        self._credit_to_grant = 0
        self._unconfirmed_input_bytes += self._unsent_input_bytes
        self._unsent_input_bytes = 0
        return b"".join(frames)

    def accept(self, kind: bytes, value: int, data: bytes) -> bool:
        """Apply a frame of the supervisor, and return whether it was valid."""
        is_running = self._open_result == _STARTED and self.code is None
        if kind == _OPEN and self._open_result is None and value <= UNKNOWN_USER:
            self._open_result = value
        elif kind in _OUTPUTS and is_running and 0 < value <= self._supervisor_credit - _FRAME_COST:
            self._supervisor_credit -= value + _FRAME_COST
            self._unread_output.append(SupervisorCommandOutput(int(kind), data))
        elif kind == _CREDIT and 0 < value <= self._unconfirmed_input_bytes:
            self._unconfirmed_input_bytes -= value
        elif kind == _EXIT and is_running and value < 256:
            self.code = value
        else:
            return False
        self.has_changed.set()
        return True

    @property
    def _pending_input_bytes(self) -> int:
        return self._unsent_input_bytes + self._unconfirmed_input_bytes

    def _send(self, kind: bytes, data: bytes | memoryview) -> None:
        if not self.is_closed:
            self._unsent_frames += (_HEAD.pack(kind, self._number, len(data)), data)
            self.channel.has_frames.set()

    async def _wait_until(self, is_reached: Callable[[], bool], limit: WaitLimit = nullcontext) -> None:
        """Wait until `is_reached` returns true. Raise the channel's `broken` error if that can no longer happen."""
        while not is_reached():
            if self._open_result:  # an error number
                raise self.channel.broken(f"its container could not start a process (error {self._open_result})")
            if self.channel.end_reason or self.is_closed:
                raise self.channel.broken(self.channel.end_reason or "the program's streams were closed")
            self.has_changed.clear()
            async with limit():
                await self.has_changed.wait()


class _OpenChannel(NamedTuple):
    container: str
    channel: SupervisorChannel


def _unexpected_output(unread: bytes, at: int) -> ConnectionError:
    """Build the error for invalid bytes at the position `at`, which may be an error message of the container engine."""
    # Quote only up to the first NUL byte. An engine's message has none. A frame has, and its data may contain a secret.
    text = unread[at : at + 400].partition(b"\0")[0].decode(errors="replace")
    return ConnectionError(f"unexpected output: {text}")
