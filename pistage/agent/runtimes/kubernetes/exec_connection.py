"""Kubernetes execs, and the connections to a supervisor that they carry ("link" in identifiers).

The connection may break at any time, and that implies nothing about the state of a step.

An exec runs a program in a container over a WebSocket. The first byte of each message is the number of its stream:
stdin, stdout, stderr or the exit status.

The "supervisor" is Pistage's program in the container, and `attend` is its subcommand that answers requests. An exec
runs either one `attend`, or a "channel", which carries several `attend` processes over the same WebSocket.

A link is the connection to one `attend`, and has two phases:

1. It sends requests ("orders") with `carry_out`, and reads framed responses with `next`.
2. `turn_into` permanently switches it to a "verb", which is another subcommand, such as `list` or `shell`. The output
   of a verb has no frames, and is read with `read_out` or `read`.

The pod's "lease" is the time until which its commands may run without hearing from the agent. To renew the lease, a
link sends a ping, receives the pod's clock as the reply, and sends back a new expiry time.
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
_VERB_SILENCE_S: Final = 120.0  # timeout for verbs, and also for large writes and waits for which no reply is due
_MESSAGE_BYTES: Final = 256 * limits.KIB
_STDIN: Final = b"\0"
_STATUS: Final = 3  # the stream that carries the exec's exit status
_STDERR_BYTES: Final = 4_096
_CLOCK_DIGITS_MAX: Final = 10
_SMALL_WRITE_BYTES: Final = 4_096  # a larger write to standard input gets the long timeout


class PodExec:
    """The streams of an exec, which runs a channel or a single `attend`. Implements `ShellPipes`."""

    def __init__(self, site: AgentNamespace, socket: aiohttp.ClientWebSocketResponse) -> None:
        self._namespace = site  # the agent's Kubernetes namespace, which has the API client and runs background tasks
        self.socket = socket
        self._is_writing = False
        self._stderr = ""  # the end of stderr, as a suffix for errors

    async def write_in(self, data: bytes, limit: WaitLimit = nullcontext) -> None:
        """Write `data` to stdin. Each message is sent inside the context manager `limit()`, such as a timeout."""
        self._is_writing = True  # stays set after a failed or cancelled write, so that `close` knows of it
        try:
            for at in range(0, len(data), _MESSAGE_BYTES):
                async with limit():
                    await self.socket.send_bytes(_STDIN + data[at : at + _MESSAGE_BYTES])
        except (aiohttp.ClientError, OSError) as error:
            raise KubernetesGoneError(f"the exec connection broke: {error}") from None
        self._is_writing = False

    write = write_in

    async def read_out(self) -> SupervisorCommandOutput:
        """Return the next piece of stdout or stderr. Raise `KubernetesGoneError` if the exec has ended."""
        while True:
            message = await self.socket.receive()
            if message.type is not aiohttp.WSMsgType.BINARY:
                raise KubernetesGoneError(f"the exec connection broke{self._stderr}")
            data = message.data[1:]
            if not data:
                continue
            stream = message.data[0]
            if stream == _STATUS:
                # The supervisor never exits on its own. Even `Success` proves nothing: a dying node sends it too.
                raise KubernetesGoneError(f"the exec has ended: {_status_in(data)}{self._stderr}")
            if stream == STDERR:
                self._stderr = f"{self._stderr}: {data.decode(errors='replace').strip()}"[-_STDERR_BYTES:]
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
                if not self._is_writing:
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
        self._pending_pings: deque[float] = deque()  # send times of unanswered pings
        self._last_ping_at = 0.0
        self._is_verb = False
        self._stderr = b""  # what arrived on stderr while a response was awaited
        self.is_channel_silent = False  # a wait has timed out, and the whole channel received nothing meanwhile
        self._has_ended = False

    def drop(self) -> None:
        self._on_drop(self)

    async def write_in(self, data: bytes) -> None:
        most_s = _VERB_SILENCE_S if self._is_verb or len(data) > _SMALL_WRITE_BYTES else SILENCE_S
        await self.streams.write_in(data, partial(self._within, most_s))

    async def receive(self, most_s: float = _VERB_SILENCE_S) -> SupervisorCommandOutput:
        """Return the next piece of stdout or stderr, bypassing the buffers. Wait at most `most_s`."""
        async with self._within(most_s):
            if (output := await self.streams.read_out()) is None:
                raise KubernetesGoneError("its supervisor has exited")
        return output

    @asynccontextmanager
    async def _within(self, most_s: float) -> AsyncIterator[None]:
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

    async def carry_out(self, *orders: bytes) -> None:
        """Send `orders` followed by a ping. The reply to the ping shows that the orders have been executed."""
        await self._ping(*orders)
        while self._pending_pings:
            await self.next()

    async def _ping(self, *before: bytes) -> None:
        self._last_ping_at = asyncio.get_running_loop().time()
        self._pending_pings.append(self._last_ping_at)
        await self.write_in(b"".join([*before, order(SupervisorOrder.PING)]))

    async def next(self) -> SupervisorFrame:
        """Wait for the next response from the step supervisor in the container, and return it.

        The wait is bounded, because an idle connection is pinged whenever the pod's lease is due for renewal, and the
        reply counts as a response.
        """
        found = await super().next()
        match found.kind:
            case SupervisorAnswer.CLOCK if self._pending_pings and _is_valid_clock(found.data):
                await self._take_ping_reply(clock=int(found.data))
            case SupervisorAnswer.OVER:
                self._on_over(found.data.decode(errors="replace"))
        return found

    async def _take_ping_reply(self, clock: int) -> None:
        """Mark the oldest ping as answered, and renew the pod's lease. The pod's `clock` is its node's uptime."""
        asked_at = self._pending_pings.popleft()
        if self._is_verb:  # a verb accepts no more requests
            return
        until = self._lease.renew(clock, asked_at=asked_at)
        if until is not None:  # None if the agent has stopped renewing the lease
            await self.write_in(order(SupervisorOrder.LEASE, until))

    async def _fill(self) -> None:
        """Receive more output for `next`, or send a ping if the link is idle and a ping is due."""
        expects_reply = bool(self._pending_pings) or self._is_verb
        until_ping_s = self._last_ping_at + self._lease.interval_s - asyncio.get_running_loop().time()
        if expects_reply:
            await self._buffer_output(broken_after_s=SILENCE_S)
        elif until_ping_s <= 0:
            await self._ping()
        else:
            await self._buffer_output(broken_after_s=_VERB_SILENCE_S, return_after_s=until_ping_s)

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
                self._stderr = (self._stderr + data)[-_STDERR_BYTES:]

    async def turn_into(self, *words: str, before: bytes = b"") -> None:
        """Switch the link to the subcommand `words`, and wait for the confirmation. `before` is sent first."""
        self._is_verb = True
        await self.write_in(before + order(SupervisorOrder.VERB, *words))
        while (await self.next()).kind is not SupervisorAnswer.VERB:
            pass

    async def read_out(self) -> SupervisorCommandOutput:
        """Return the verb's next output, starting with whatever was buffered before the switch was confirmed."""
        if printed := self._frames.rest():
            return SupervisorCommandOutput(STDOUT, printed)
        return SupervisorCommandOutput(STDERR, self._stderr) if self._stderr else await self.receive()

    async def read(self) -> bytes:
        """Return the verb's next output, or b"" at the end. The output ends after the first message on stderr."""
        if not self._has_ended:
            with suppress(KubernetesGoneError):
                stream, data = await self.read_out()
                self._has_ended = stream != STDOUT
                return data
        return b""


def _is_valid_clock(data: bytes) -> bool:
    return data.isdigit() and len(data) <= _CLOCK_DIGITS_MAX


def _status_in(text: bytes) -> str:
    with suppress(ValueError):
        match json.loads(text):
            case {"message": str(reason)} | {"status": str(reason)}:
                return reason[:300]
    return "no reason given"
