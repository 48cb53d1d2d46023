"""A Kubernetes exec connection to the supervisor in a container ("link" in identifiers).

The connection may break at any time, and that implies nothing about the state of a step.
"""

from __future__ import annotations

import asyncio
import json
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import aiohttp

from pistage.agent.runtimes.common.contract import STDERR, STDOUT, ExecutionError
from pistage.agent.runtimes.kubernetes.api.errors import KubernetesGoneError
from pistage.agent.runtimes.kubernetes.pod_lease import PodLease
from pistage.agent.runtimes.supervisor.frames import (
    FrameReader,
    SupervisorAnswer,
    SupervisorFrame,
    SupervisorOrder,
    order,
)
from pistage.agent.runtimes.supervisor.listed_files import SupervisorCommandOutput
from pistage.core import limits
from pistage.core.plans.plan import FailureClass

SILENCE_S: Final = 20.0  # response timeout; an exec to an unreachable node hangs forever
_VERB_SILENCE_S: Final = 120.0
_MESSAGE_BYTES: Final = 256 * limits.KIB
_STDIN: Final = b"\0"
_STATUS: Final = 3  # the channel that carries the exec's exit status
_SAID_BYTES: Final = 4_096


class ContainerLink:
    """A Kubernetes exec connection to the step supervisor, which runs commands in a pod's container.

    Reading from the connection also renews the pod's lease, the time for which commands may run without contact with
    the agent. Methods raise `KubernetesGoneError` if the connection breaks. If the supervisor reports that the
    container no longer runs commands, the callback `on_over` receives the reason.
    """

    def __init__(
        self, socket: aiohttp.ClientWebSocketResponse, lease: PodLease, on_over: Callable[[str], None]
    ) -> None:
        self.socket = socket
        self._lease = lease
        self._on_over = on_over
        self._frames = FrameReader(KubernetesGoneError)
        self._asked: deque[float] = deque()  # send times of unanswered pings
        self._asked_at = 0.0
        self._is_verb = False
        self._said = b""  # tail of the exec's stderr

    async def send(self, *orders: bytes) -> None:
        """Send encoded requests to the supervisor without waiting for a response."""
        data = b"".join(orders)
        for at in range(0, len(data), _MESSAGE_BYTES):
            async with self._lease.patience(_VERB_SILENCE_S):
                try:
                    await self.socket.send_bytes(_STDIN + data[at : at + _MESSAGE_BYTES])
                except (aiohttp.ClientError, OSError) as error:
                    raise KubernetesGoneError(f"the exec connection broke: {error}") from None

    async def carry_out(self, *orders: bytes) -> None:
        """Send encoded requests and wait until the supervisor has executed them. Raise `ExecutionError` if one
        fails.
        """
        await self._ping(*orders)
        while self._asked:
            await self.next()

    async def _ping(self, *before: bytes) -> None:
        self._asked_at = asyncio.get_running_loop().time()
        self._asked.append(self._asked_at)
        await self.send(*before, order(SupervisorOrder.PING))

    async def next(self) -> SupervisorFrame:
        """Wait for the next response from the step supervisor in the container, and return it.

        The wait is bounded, because an idle connection is pinged whenever the pod's lease is due for renewal, and the
        reply counts as a response.
        """
        while (found := self._frames.next()) is None:
            left_s = self._asked_at + self._lease.interval_s - asyncio.get_running_loop().time()
            if self._asked or self._is_verb:
                async with self._lease.patience(SILENCE_S):
                    await self._receive()
            elif left_s <= 0:
                await self._ping()
            else:
                with suppress(TimeoutError):
                    async with asyncio.timeout(left_s):
                        await self._receive()
        match found.kind:
            case SupervisorAnswer.CLOCK if self._asked and found.data.isdigit() and len(found.data) <= 10:
                asked_at = self._asked.popleft()
                if not self._is_verb and (until := self._lease.renew(int(found.data), asked_at=asked_at)) is not None:
                    await self.send(order(SupervisorOrder.LEASE, until))
            case SupervisorAnswer.OVER:
                self._on_over(found.data.decode(errors="replace"))
            case SupervisorAnswer.ERROR:
                raise ExecutionError(FailureClass.FAILURE, found.data.decode(errors="replace"))
        return found

    async def _receive(self) -> None:
        message = await self.socket.receive()
        if message.type is not aiohttp.WSMsgType.BINARY:
            said = self._said.decode(errors="replace").strip()
            raise KubernetesGoneError(f"the exec connection broke{said and ': '}{said}")
        channel, data = message.data[:1], memoryview(message.data)[1:]
        if channel == bytes([STDOUT]):
            self._frames.feed(data)
        elif channel == bytes([STDERR]):
            self._said = (self._said + data)[-_SAID_BYTES:]
        elif channel == bytes([_STATUS]) and data:
            # The supervisor never exits on its own. Even a `Success` status proves nothing, because it is also sent
            # when a node dies.
            raise KubernetesGoneError(f"the exec has ended: {_status_in(bytes(data))}")

    async def turn_into(self, *words: str, before: bytes = b"") -> None:
        """Run a subcommand of the step supervisor, such as a file listing or a debug shell, and dedicate this
        connection to it.

        `words` is the subcommand with its arguments, and `before` contains encoded requests to execute first. From then
        on, the connection carries the subcommand's raw input and output.
        """
        self._is_verb = True
        await self.send(before, order(SupervisorOrder.VERB, *words))
        while (await self.next()).kind is not SupervisorAnswer.VERB:
            pass

    async def read_out(self) -> SupervisorCommandOutput:
        while True:
            if printed := self._frames.rest():
                return SupervisorCommandOutput(STDOUT, printed)
            if self._said:
                return SupervisorCommandOutput(STDERR, self._said)
            async with self._lease.patience(_VERB_SILENCE_S):
                await self._receive()

    async def write_in(self, data: bytes) -> None:
        await self.send(data)

    async def quit(self) -> None:
        """Ask this connection's supervisor process to exit, ignoring connection errors."""
        with suppress(KubernetesGoneError, TimeoutError):
            async with asyncio.timeout(1.0):
                await self.send(order(SupervisorOrder.QUIT))


def _status_in(text: bytes) -> str:
    with suppress(ValueError):
        match json.loads(text):
            case {"message": str(said)} | {"status": str(said)}:
                return said[:300]
    return "no reason given"
