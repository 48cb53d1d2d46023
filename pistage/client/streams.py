"""Reconnection for streaming responses, and the stream of a run's events (server-sent events)."""

from __future__ import annotations

import json
import time
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from pistage.client.network import CONNECTION_ERRORS
from pistage.client.transport import Request, Transport
from pistage.client.values import Event
from pistage.errors import Code, PistageError

#: How long a stream waits for a master to return before it gives up.
RESUME_S: Final = 300.0
#: A stream that has stayed open this long counts as progress, even if it delivered nothing.
_STABLE_AFTER_S: Final = 5.0
_LINE_BYTES_MAX: Final = 16 * 1024 * 1024


async def follow_events(transport: Transport, path: str, after: str = "") -> AsyncGenerator[Event]:
    """Yield the events of the run at `path` that follow the event id `after`, until the run finishes."""
    reconnector = StreamReconnector(transport)
    is_finished = False
    while True:
        headers = {"Accept": "text/event-stream"} | ({"Last-Event-ID": after} if after else {})
        try:
            async with reconnector.open(Request(method="GET", path=f"{path}/events", headers=headers)) as pieces:
                async for event in _events(pieces):
                    after = event.id or after
                    reconnector.note_progress()
                    yield event
                    is_finished = is_finished or event.kind == "run_finished"
            if is_finished or await is_over(transport, path):
                return
            await reconnector.pause()
        except CONNECTION_ERRORS as error:
            if is_finished:
                return
            await reconnector.pause(error)


async def is_over(transport: Transport, path: str) -> bool:
    """Return whether the run at the API path `path` has finished."""
    run = await transport.fetch_json(Request(method="GET", path=path))
    return bool(run.get("finished_at"))


class StreamReconnector:
    """Reopens a stream after each disconnect, with backoff. The retry deadline is reset after any progress."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._patience = transport.patience()  # the retry deadline, and the backoff between tries
        self._opened_at = time.monotonic()
        self._has_progressed = False

    @asynccontextmanager
    async def open(self, request: Request) -> AsyncIterator[AsyncIterator[bytes]]:
        """Send `request`, and yield the chunks of the response's body."""
        # `pause` clears this flag. If it is still set, the caller is reopening a stream that ended without an error.
        # A master that shuts down also ends its streams that way, so allow the full time for a master to return.
        if self._has_progressed:
            self._reset_deadline()
        async with self._transport.open(request, patience=self._patience) as answer:
            self._opened_at = time.monotonic()
            yield answer.pieces()

    def note_progress(self) -> None:
        """Record that the stream delivered new data, so that the retry deadline starts afresh at the next
        disconnect.
        """
        self._has_progressed = True

    async def pause(self, error: BaseException | None = None) -> None:
        """Wait before reopening the stream. Raise PistageError `unavailable` once the retry deadline has passed."""
        if self._has_progressed or time.monotonic() - self._opened_at > _STABLE_AFTER_S:
            self._reset_deadline()
            # A timeout on an idle stream is not worth a message.
            if error is not None and not isinstance(error, TimeoutError):
                self._transport.tell_of_loss()
        elif self._patience.is_over():
            reason = f": {str(error) or type(error).__name__}" if error else ""
            raise PistageError(
                Code.UNAVAILABLE,
                f"the stream broke, and no master resumed it in time{reason}",
                hint="the run continues; `pistage watch` follows it again",
            ) from None
        await self._patience.pause()

    def _reset_deadline(self) -> None:
        self._patience = self._transport.patience(RESUME_S)
        self._has_progressed = False


async def lines(chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Yield the lines of a response body that arrives as `chunks`. A line may be up to 16 MiB long.

    A last line without a newline is dropped, because it means that the response was cut off.
    """
    pending: list[bytes] = []
    length = 0
    async for chunk in chunks:
        *whole, rest = chunk.split(b"\n")
        for line in whole:
            yield b"".join([*pending, line])
            pending = []
            length = 0
        pending.append(rest)
        length += len(rest)
        if length > _LINE_BYTES_MAX:
            raise PistageError(Code.TOO_LARGE, "the master sent a line of more than 16 MiB")


async def _events(chunks: AsyncIterator[bytes]) -> AsyncIterator[Event]:
    """Parse server-sent events (https://html.spec.whatwg.org/multipage/server-sent-events.html)."""
    fields: dict[str, str] = {}
    async for raw in lines(chunks):
        line = raw.rstrip(b"\r").decode("utf-8", "replace")
        if line:
            name, _, value = line.partition(":")
            value = value.removeprefix(" ")
            if name == "data" and name in fields:  # the lines of an event's data are joined
                value = f"{fields[name]}\n{value}"
            fields[name] = value
            continue
        # A blank line ends the event.
        if fields.get("data"):
            yield Event(id=fields.get("id", ""), kind=fields.get("event", "message"), fields=json.loads(fields["data"]))
        fields = {}
