"""The interface through which every container runtime connects to a supervisor that accepts requests (attend.c).

The supervisor is a small program that Pistage puts into each container, to run commands and to access files there. An
"order" is an encoded request to the supervisor: see `frames`.

Each runtime has its own exception type for a failed connection. The attribute or parameter `broken` holds that type.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress

from pistage.agent.runtimes.common.contract import STDERR, STDOUT, ExecutionError
from pistage.agent.runtimes.supervisor.frames import (
    FrameReader,
    SupervisorAnswer,
    SupervisorFrame,
    SupervisorOrder,
    order,
)
from pistage.agent.runtimes.supervisor.listed_files import SupervisorCommandOutput
from pistage.core.backoff import BackoffDelay
from pistage.core.plans.plan import FailureClass


class SupervisorEndpoint(ABC):
    """The supervisor of one container. If a connection raises `broken`, its commands may still be running."""

    broken: type[Exception]

    @abstractmethod
    async def connect(self) -> SupervisorLink:
        """Open a connection, which the caller must close."""

    def lost(self, error: Exception) -> Exception:
        """Convert a connection's `broken` error to the error that callers get if the operation is not retried.

        By default the error stays as it is. A runtime can override this to return an `ExecutionError`.
        """
        return error

    async def recover(self, error: Exception, wait_s: float) -> None:
        """Wait until an operation whose connection failed can be retried, or raise `ExecutionError`.

        By default, nothing is retried.
        """
        raise self.lost(error) from None

    async def persist[T](self, job: Callable[[], Awaitable[T]]) -> T:
        """Run the idempotent `job`, and repeat it for as long as the connection recovers."""
        backoff = BackoffDelay(0.1, 2.0)
        while True:
            try:
                return await job()
            except self.broken as error:
                await self.recover(error, backoff.take())

    @asynccontextmanager
    async def linked(self) -> AsyncIterator[SupervisorLink]:
        with await self.connect() as link:
            yield link

    async def carry_out(self, *orders: bytes) -> None:
        with await self.connect() as link:
            await link.carry_out(*orders)

    async def pipes_to(self, words: Sequence[str], before: bytes = b"") -> SupervisorLink:
        """Start a subcommand such as `shell` after the requests `before`, without a retry."""
        try:
            link = await self.connect()
            return await link.kept_after(link.turn_into(*words, before=before))
        except self.broken as error:
            raise self.lost(error) from None


class SupervisorLink(ABC):
    """A connection to a supervisor. At first, it carries requests and their responses.

    After `turn_into`, it carries the input and output of one subcommand instead. It then implements the interfaces
    `SupervisorCommandStreams` (`read_out`, `write_in`) and `ShellPipes` (`read`, `write`, `close`).
    """

    def __init__(self, broken: type[Exception]) -> None:
        self._broken = broken
        self._frames = FrameReader(broken)

    @abstractmethod
    async def write_in(self, data: bytes) -> None:
        """Send bytes to the supervisor, or raise `broken`."""

    @abstractmethod
    async def receive(self) -> SupervisorCommandOutput:
        """Return the next bytes, or raise `broken` at the end of the connection."""

    @abstractmethod
    def drop(self) -> None:
        """Close the connection. A command that was started through it keeps running."""

    def __enter__(self) -> SupervisorLink:
        return self

    def __exit__(self, *_: object) -> None:
        self.drop()

    async def kept_after(self, work: Awaitable[None]) -> SupervisorLink:
        """Await `work` and return the connection, or close it if `work` fails."""
        try:
            await work
        except BaseException:
            self.drop()
            raise
        return self

    async def next(self) -> SupervisorFrame:
        """Return the next response. Raise `ExecutionError` if a request has failed."""
        while (found := self._frames.next()) is None:
            await self._fill()
        if found.kind is SupervisorAnswer.ERROR:
            raise ExecutionError(FailureClass.FAILURE, found.data.decode(errors="replace"))
        return found

    async def _fill(self) -> None:
        self._frames.feed((await self.receive()).data)

    async def ask(self, answer: SupervisorAnswer, *orders: bytes) -> None:
        """Send encoded requests, and wait for a response of the type `answer`."""
        await self.write_in(b"".join(orders))
        if (await self.next()).kind is not answer:
            raise self._broken("its supervisor sent an unexpected response")

    async def carry_out(self, *orders: bytes) -> None:
        """Send encoded requests, and wait until all are executed."""
        # Requests are executed in order, so the response to a final ping confirms all of them.
        await self.ask(SupervisorAnswer.CLOCK, *orders, order(SupervisorOrder.PING))

    async def turn_into(self, *words: str, before: bytes = b"") -> None:
        """Execute the requests `before`, then dedicate the connection to a subcommand such as `list`."""
        await self.ask(SupervisorAnswer.VERB, before, order(SupervisorOrder.VERB, *words))

    async def read_out(self) -> SupervisorCommandOutput:
        """Return the next output of a subcommand whose stdout and stderr arrive in frames."""
        kind, data = await self.next()
        return SupervisorCommandOutput(STDERR if kind is SupervisorAnswer.STDERR else STDOUT, data)

    async def read(self) -> bytes:
        """Return the next raw bytes, starting with those already buffered, or b"" at the end of the connection."""
        with suppress(self._broken):
            return self._frames.rest() or (await self.receive()).data
        return b""

    async def write(self, data: bytes) -> None:
        """Send raw bytes. A broken connection is ignored here, and shows as the end of the output in `read`."""
        with suppress(self._broken):
            await self.write_in(data)

    async def close(self) -> None:
        self.drop()
