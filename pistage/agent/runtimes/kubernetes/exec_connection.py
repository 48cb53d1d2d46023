"""Connects the agent to the supervisor, which is Pistage's program in a pod's container. There are two layers.

`PodExec` is a Kubernetes exec: a WebSocket to a program in the container. The first byte of each message is the number
of its stream: stdin, stdout, stderr or the exit status. The program is the supervisor's `attend`, which answers
requests ("orders"), or a "channel", which carries several `attend` processes over the same WebSocket.

`PodLink` is the conversation with one `attend`. It also renews the pod's "lease", which is the time until which the
pod's commands may run without hearing from the agent. For example:

    agent                    supervisor
    orders, then PING   ->
                        <-   CLOCK 5000     the orders are executed; the node's uptime is 5000 tenths of a second
    LEASE 5600          ->                  commands may run until that uptime
    VERB shell          ->
                        <-   VERB           the link now carries the raw input and output of the subcommand `shell`

A connection may break at any time, and that implies nothing about the state of a step.
"""

from __future__ import annotations

import asyncio
import json
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, nullcontext, suppress
from functools import partial
from typing import Final

import aiohttp

from pistage.agent.runtimes.common.contract import STDERR, STDOUT
from pistage.agent.runtimes.kubernetes.api.errors import KubernetesGoneError
from pistage.agent.runtimes.kubernetes.namespace import AgentNamespace
from pistage.agent.runtimes.kubernetes.pod_lease import PodLease
from pistage.agent.runtimes.supervisor.channel import ChannelProcess, WaitLimit
from pistage.agent.runtimes.supervisor.connection import SupervisorLink
from pistage.agent.runtimes.supervisor.frames import SupervisorAnswer, SupervisorFrame, SupervisorOrder, order
from pistage.agent.runtimes.supervisor.listed_files import SupervisorCommandOutput
from pistage.core import limits

SILENCE_S: Final = 20.0  # response timeout; an exec to an unreachable node hangs forever
_LONG_SILENCE_S: Final = 120.0  # timeout for subcommands, large writes, and waits for which no reply is due
_MESSAGE_BYTES: Final = 256 * limits.KIB
_STDIN: Final = b"\0"
_STATUS: Final = 3  # the stream that carries the exec's exit status
_STDERR_TAIL_BYTES: Final = 4_096
_CLOCK_DIGITS_MAX: Final = 10
_SMALL_WRITE_BYTES: Final = 4_096  # a larger write to standard input gets the long timeout


class PodExec:
    """The streams of an exec, which runs a channel or a single `attend`. Implements `ShellPipes`."""

    def __init__(self, site: AgentNamespace, socket: aiohttp.ClientWebSocketResponse) -> None:
        self._namespace = site  # the agent's Kubernetes namespace, which has the API client and runs background tasks
        self.socket = socket
        self._has_unfinished_write = False
        self._stderr_tail = ""  # the end of stderr, as a suffix for errors

    async def write_in(self, data: bytes, limit: WaitLimit = nullcontext) -> None:
        """Write `data` to stdin. Each message is sent inside the context manager `limit()`, such as a timeout."""
        self._has_unfinished_write = True  # stays set if the write fails or is cancelled
        try:
            for at in range(0, len(data), _MESSAGE_BYTES):
                async with limit():
                    await self.socket.send_bytes(_STDIN + data[at : at + _MESSAGE_BYTES])
        except (aiohttp.ClientError, OSError) as error:
            raise KubernetesGoneError(f"the exec connection broke: {error}") from None
        self._has_unfinished_write = False

    write = write_in

    async def read_out(self) -> SupervisorCommandOutput:
        """Return the next piece of stdout or stderr. Raise `KubernetesGoneError` if the exec has ended."""
        while True:
            message = await self.socket.receive()
            if message.type is not aiohttp.WSMsgType.BINARY:
                raise KubernetesGoneError(f"the exec connection broke{self._stderr_tail}")
            data = message.data[1:]
            if not data:
                continue
            stream = message.data[0]
            if stream == _STATUS:
                # The supervisor never exits on its own. Even `Success` proves nothing: a dying node sends it too.
                raise KubernetesGoneError(f"the exec has ended: {_status_in(data)}{self._stderr_tail}")
            if stream == STDERR:
                self._stderr_tail = f"{self._stderr_tail}: {data.decode(errors='replace').strip()}"[
                    -_STDERR_TAIL_BYTES:
                ]
            return SupervisorCommandOutput(stream, data)

    async def read(self) -> bytes:
        """Return the next piece of stdout, skipping stderr."""
        while (output := await self.read_out()).stream != STDOUT:
            pass
        return output.data

    def drop(self) -> None:
        """Close the exec in a background task, without waiting for it."""
        self._namespace.begin(self.close())

    async def close(self) -> None:
        """Ask the process to exit, because its node may never notice that the connection has closed."""
        with suppress(KubernetesGoneError, TimeoutError):
            async with asyncio.timeout(1.0):
                # After an unfinished write, the process would read QUIT as the rest of the unfinished request.
                if not self._has_unfinished_write:
                    # A channel does not know QUIT, but it exits too, because to a channel this is invalid input.
                    await self.write_in(order(SupervisorOrder.QUIT, ""))
        await self._namespace.api.hang_up(self.socket)


class PodLink(SupervisorLink):
    """A connection to `attend` in a pod's container. Reading from it also renews the pod's lease.

    If the supervisor reports that the container no longer runs commands (`OVER`), `on_over` receives the reason.
    `on_drop` must close `streams`, and also their channel if `is_channel_silent` is set.

    The base class buffers stdout in `_frames`, and calls `_fill` when `next` needs more of it.
    """

    def __init__(
        self,
        streams: PodExec | ChannelProcess,
        lease: PodLease,
        on_over: Callable[[str], None],
        on_drop: Callable[[PodLink], None],
    ) -> None:
        super().__init__(KubernetesGoneError)
        self.streams = streams
        self._lease = lease
        self._on_over = on_over
        self._on_drop = on_drop
        self._pings = _Pings()
        self._runs_subcommand = False  # set for good by `turn_into`
        self._stderr_tail = b""  # what arrived on stderr while a response was awaited
        self.is_channel_silent = False  # a wait has timed out, and the whole channel received nothing meanwhile
        self._is_output_over = False

    def drop(self) -> None:
        self._on_drop(self)

    # --- First phase: orders and their responses ---

    async def carry_out(self, *orders: bytes) -> None:
        """Send `orders` followed by a ping. The reply to the ping shows that the orders have been executed."""
        await self._ping(*orders)
        while self._pings.awaits_reply:
            await self.next()

    async def next(self) -> SupervisorFrame:
        """Wait for the next response from the step supervisor in the container, and return it.

        The wait is bounded, because an idle connection is pinged whenever the pod's lease is due for renewal, and the
        reply counts as a response.
        """
        found = await super().next()
        match found.kind:
            case SupervisorAnswer.CLOCK if self._pings.awaits_reply and _is_valid_clock(found.data):
                await self._take_ping_reply(clock=int(found.data))
            case SupervisorAnswer.OVER:
                self._on_over(found.data.decode(errors="replace"))
        return found

    async def _ping(self, *before: bytes) -> None:
        self._pings.note_sent()
        await self.write_in(b"".join([*before, order(SupervisorOrder.PING)]))

    async def _take_ping_reply(self, clock: int) -> None:
        """Handle the reply to the oldest ping, and renew the pod's lease. The pod's `clock` is its node's uptime."""
        asked_at = self._pings.take_oldest()
        if self._runs_subcommand:  # a subcommand accepts no more requests
            return
        until = self._lease.renew(clock, asked_at=asked_at)
        if until is not None:  # None if the agent has stopped renewing the lease
            await self.write_in(order(SupervisorOrder.LEASE, until))

    async def _fill(self) -> None:
        """Receive more output for `next`, or send a ping if the link is idle and a ping is due."""
        if self._pings.awaits_reply or self._runs_subcommand:  # a reply to the ping or to `turn_into` is due
            await self._buffer_output(broken_after_s=SILENCE_S)
            return
        until_ping_s = self._pings.seconds_until_next(self._lease.interval_s)
        if until_ping_s <= 0:
            await self._ping()
        else:
            await self._buffer_output(broken_after_s=_LONG_SILENCE_S, return_after_s=until_ping_s)

    async def _buffer_output(self, *, broken_after_s: float, return_after_s: float | None = None) -> None:
        """Receive one piece of output and buffer it.

        If nothing arrives, raise `KubernetesGoneError` after `broken_after_s`, or return after `return_after_s`.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(return_after_s):
                stream, data = await self.receive(broken_after_s)
            if stream == STDOUT:
                self._frames.feed(data)
            else:
                self._stderr_tail = (self._stderr_tail + data)[-_STDERR_TAIL_BYTES:]

    # --- Second phase: a subcommand ---

    async def turn_into(self, *words: str, before: bytes = b"") -> None:
        """Switch the link to the subcommand `words`, and wait for the confirmation. `before` is sent first."""
        self._runs_subcommand = True
        await self.write_in(before + order(SupervisorOrder.VERB, *words))
        while (await self.next()).kind is not SupervisorAnswer.VERB:
            pass

    async def read_out(self) -> SupervisorCommandOutput:
        """Return the subcommand's next output, starting with whatever was buffered before the switch was confirmed."""
        if printed := self._frames.rest():
            return SupervisorCommandOutput(STDOUT, printed)
        if self._stderr_tail:
            return SupervisorCommandOutput(STDERR, self._stderr_tail)
        return await self.receive()

    async def read(self) -> bytes:
        """Return the subcommand's next output, or b"" at the end. The output ends after the first message on stderr."""
        if self._is_output_over:
            return b""
        try:
            stream, data = await self.read_out()
        except KubernetesGoneError:
            return b""
        self._is_output_over = stream != STDOUT
        return data

    # --- Both phases: bytes and timeouts ---

    async def write_in(self, data: bytes) -> None:
        most_s = _LONG_SILENCE_S if self._runs_subcommand or len(data) > _SMALL_WRITE_BYTES else SILENCE_S
        await self.streams.write_in(data, partial(self._time_limit, most_s))

    async def receive(self, most_s: float = _LONG_SILENCE_S) -> SupervisorCommandOutput:
        """Return the next piece of stdout or stderr, bypassing the buffers. Wait at most `most_s`."""
        async with self._time_limit(most_s):
            if (output := await self.streams.read_out()) is None:
                raise KubernetesGoneError("its supervisor has exited")
        return output

    @asynccontextmanager
    async def _time_limit(self, most_s: float) -> AsyncIterator[None]:
        """Limit a wait. Raise `KubernetesGoneError` after `most_s`, or as soon as the agent abandons the pod.

        In both cases, also record whether the whole channel has been silent. A working channel answers a ping during
        the wait, even if this link's process is slow. So a channel that has received nothing at all is broken.
        """
        channel = self.streams.channel if isinstance(self.streams, ChannelProcess) else None
        received_before = None if channel is None else channel.received_bytes
        try:
            async with self._lease.patience(most_s) as wait:  # an `asyncio.timeout` that the lease can expire early
                yield
        finally:
            if wait.expired() and channel is not None and channel.received_bytes == received_before:
                self.is_channel_silent = True


class _Pings:
    """The times at which a link has sent its pings, on the event loop's clock. Replies arrive in the same order."""

    def __init__(self) -> None:
        self._unanswered: deque[float] = deque()
        self._last_sent_at = 0.0

    @property
    def awaits_reply(self) -> bool:
        return bool(self._unanswered)

    def note_sent(self) -> None:
        self._last_sent_at = asyncio.get_running_loop().time()
        self._unanswered.append(self._last_sent_at)

    def take_oldest(self) -> float:
        """Mark the oldest ping as answered, and return when it was sent."""
        return self._unanswered.popleft()

    def seconds_until_next(self, interval_s: float) -> float:
        return self._last_sent_at + interval_s - asyncio.get_running_loop().time()


def _is_valid_clock(data: bytes) -> bool:
    return data.isdigit() and len(data) <= _CLOCK_DIGITS_MAX


def _status_in(text: bytes) -> str:
    with suppress(ValueError):
        match json.loads(text):
            case {"message": str(reason)} | {"status": str(reason)}:
                return reason[:300]
    return "no reason given"
