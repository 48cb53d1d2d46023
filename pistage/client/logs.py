"""Reads a run's logs as bytes, chunks or lines, and resumes after a disconnect without loss or duplication.

A log chunk is called a "piece" in identifiers.
"""

from __future__ import annotations

import json
from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing
from typing import Any, Protocol

from pistage.client import streams
from pistage.client.network import CONNECTION_ERRORS
from pistage.client.positions import BytePosition, LinePosition, PiecePosition, bytes_of
from pistage.client.transport import Request, Transport
from pistage.client.values import Chunk, Gap, Line, Pattern, Searched, Selection, Unread
from pistage.core import limits
from pistage.errors import Code, PistageError

_JSON_LINES = "application/x-ndjson"


class _Position(Protocol):
    """The interface for tracking how much of a log a client has read, so that a broken download can resume.

    It is used for log responses in JSON Lines format. `PiecePosition` implements the interface for log chunks, and
    `LinePosition` for log lines.

    For each connection, the reader calls `begin`, sends a request with `parameters`, and passes every received object
    to `fresh`, which returns the part that is new, or None. It stops when `is_done` is true.
    """

    @property
    def is_done(self) -> bool: ...
    def parameters(self) -> dict[str, str]: ...
    def begin(self) -> None: ...
    def fresh(self, value: Mapping[str, Any], /) -> dict[str, Any] | None: ...


class Output:
    """Reads the logs of one run from the masters, and reconnects after a disconnect.

    `path` is the run's API path. A method called with `is_followed` keeps yielding new output until the run finishes.

    A response that ends normally does not prove that the logs are complete, because a master that shuts down also ends
    its responses normally. The request is therefore repeated until one returns nothing new. The logs count as complete
    if the run has finished by then (`streams.is_over`).
    """

    def __init__(self, transport: Transport, path: str) -> None:
        self._transport = transport
        self._path = path

    async def follow_bytes(
        self,
        selection: Selection,
        *,
        offset: int = 0,
        tail: int | None = None,
        limit: int | None = None,
        is_followed: bool = True,
    ) -> AsyncGenerator[bytes]:
        """Yield a run's logs as raw bytes, in the order in which they arrived, reconnecting as needed.

        Start at the byte `offset`, or at the last `tail` lines if that is given. Stop after `limit` lines, if given.
        With a `limit`, `offset` counts lines instead of bytes.
        """
        position = await self._byte_position(selection, offset, tail, limit)
        reconnector = streams.StreamReconnector(self._transport)
        while not position.is_done:
            has_progressed = False
            position.begin()
            request = self._request(
                "application/octet-stream", selection, position.parameters(), is_followed=is_followed
            )
            try:
                async with reconnector.open(request) as pieces:
                    async for data in pieces:
                        if fresh := position.fresh(data):
                            has_progressed = True
                            reconnector.note_progress()
                            yield fresh
                if not is_followed:
                    return
                if not has_progressed:
                    if await streams.is_over(self._transport, self._path):
                        return
                    await reconnector.pause()
            except CONNECTION_ERRORS as error:
                await reconnector.pause(error)

    async def follow_pieces(
        self, selection: Selection, *, start: int = 0, is_followed: bool = True
    ) -> AsyncGenerator[dict[str, Any]]:
        """Yield a run's log chunks, and markers for missing output, as JSON objects.

        `start` is the sequence number of the first chunk.
        """
        position = PiecePosition(start, is_by_time=selection.is_by_time)
        async with aclosing(self._follow(selection, position, {}, is_followed=is_followed)) as pieces:
            async for piece in pieces:
                yield piece

    async def follow_lines(
        self,
        selection: Selection,
        *,
        pattern: Pattern | None = None,
        tail: int | None = None,
        limit: int | None = None,
        is_followed: bool = True,
    ) -> AsyncGenerator[dict[str, Any]]:
        """Yield a run's log lines as JSON objects, reconnecting as needed.

        Reading starts at the first line, or `tail` lines before the end if `tail` is given, and stops after `limit`
        lines. With a `pattern`, only matching lines are yielded. `limit` then counts only matching lines, while `tail`
        still counts all lines.
        """
        offset = await self._line_offset(selection, tail, is_followed=is_followed)
        # Lines that are sorted by time cannot be resumed in the middle, so after a reconnection they all come again.
        position = LinePosition(offset, limit, come_again=selection.is_by_time)
        more = {} if pattern is None else pattern.parameters()
        async with aclosing(self._follow(selection, position, more, is_followed=is_followed)) as lines:
            async for line in lines:
                yield line

    async def _line_offset(self, selection: Selection, tail: int | None, *, is_followed: bool) -> int:
        """Return the line at which `follow_lines` starts. A negative number counts from the end of the logs."""
        if tail is None:
            return 0
        if tail == 0:  # this cannot be written as a negative number
            return await self._first_line(selection, tail)
        if is_followed or selection.is_by_time:
            # Resolve `tail` once, so that logs that arrive during a reconnection do not move the starting point.
            return await self._first_line(selection, tail)
        return -tail

    async def _byte_position(
        self, selection: Selection, offset: int, tail: int | None, limit: int | None
    ) -> BytePosition:
        """Return the starting position for `follow_bytes`. A `tail` of 0 means only output that arrives from now on.

        A `BytePosition` counts the bytes received since a starting point. Its first two arguments give that point, as
        a unit ("byte", "line" or "piece") and an offset in that unit.
        """
        # With sorting or filtering by time, a request cannot start in the middle of the output.
        must_repeat = selection.is_by_time or selection.since is not None or selection.until is not None
        if tail == 0:
            return BytePosition("piece", await self._next_piece(selection), lines_max=limit)
        if tail is not None:
            first = await self._first_line(selection, tail)
            return BytePosition("line", first, lines_max=limit, must_repeat=must_repeat)
        by = "byte" if limit is None else "line"  # the unit of `offset`
        return BytePosition(by, offset, lines_max=limit, must_repeat=must_repeat)

    async def _first_line(self, selection: Selection, tail: int) -> int:
        """Return the number of the first line to read in order to get the last `tail` lines of the selected logs."""
        selection = selection.but(is_by_time=False)  # lines are numbered in order of arrival
        # A negative position counts from the end. For a `tail` of 0, fetch the last line, in order to start after it.
        first = await self._fetch_one(selection, LinePosition(-max(tail, 1)))
        if first is None:  # there is no output yet
            return 0
        number = int(first["line"])
        if not first.get("is_open"):
            return number if tail else number + 1
        # This line has no newline yet. Such lines are renumbered when they end, so also include the unterminated lines
        # directly before it.
        while number > 0:
            before = await self._fetch_one(selection, LinePosition(number - 1))
            if before is None or not before.get("is_open"):
                break
            number -= 1
        return number

    async def _next_piece(self, selection: Selection) -> int:
        """Return the sequence number after the last stored log chunk. Reading from there yields only new output."""
        last = await self._fetch_one(selection, PiecePosition(-1))  # a negative position counts from the end
        return 0 if last is None else int(last["number"]) + 1

    async def _fetch_one(self, selection: Selection, position: PiecePosition | LinePosition) -> dict[str, Any] | None:
        """Fetch the single log line or log chunk at `position`, or return None if there is none.

        If the master sends the line or chunk in several parts, only the first part is returned.
        """
        # Other objects may come first, such as a gap before a line. The wanted one is recognized by this key.
        wanted_key = "line" if isinstance(position, LinePosition) else "number"
        async with aclosing(self._follow(selection, position, {"limit": "1"}, is_followed=False)) as found:
            async for value in found:
                if wanted_key in value:
                    return value
        return None

    async def _follow(
        self, selection: Selection, position: _Position, more: Mapping[str, str], *, is_followed: bool
    ) -> AsyncGenerator[dict[str, Any]]:
        """Yield the log's JSON objects from `position` on, reconnecting as needed. `more` adds query parameters."""
        reconnector = streams.StreamReconnector(self._transport)
        while not position.is_done:
            has_progressed = False
            position.begin()
            query = {**position.parameters(), **more}
            try:
                request = self._request(_JSON_LINES, selection, query, is_followed=is_followed)
                async with reconnector.open(request) as chunks:
                    async for line in streams.lines(chunks):
                        fresh = position.fresh(_object(line)) if line.strip() else None
                        if fresh is not None:
                            has_progressed = True
                            reconnector.note_progress()
                            yield fresh
                            if position.is_done:
                                return
                if not is_followed:
                    return
                if not has_progressed:
                    if await streams.is_over(self._transport, self._path):
                        return
                    await reconnector.pause()
            except CONNECTION_ERRORS as error:
                await reconnector.pause(error)

    def _request(
        self, accept: str, selection: Selection, parameters: Mapping[str, str], *, is_followed: bool
    ) -> Request:
        follow = {"follow": "1"} if is_followed else {}
        return Request(
            method="GET",
            is_for_leader=True,
            path=f"{self._path}/logs",
            parameters={**selection.parameters(), **parameters, **follow},
            headers={"Accept": accept},
        )


async def search(
    transport: Transport, path: str, parameters: Mapping[str, str], *, limit: int, cursor: str | None = None
) -> AsyncGenerator[dict[str, Any]]:
    """Search the logs of many runs, and yield at most `limit` matching lines.

    The last item is an object of kind "end". Its `next` value can be passed as `cursor` to continue the search.

    A master searches for only a few seconds per request, so the request is repeated while there is more to search.
    """
    runs = 0  # how many runs all requests so far have searched
    lines_left = limit
    while True:
        query = {**parameters, "limit": str(min(lines_left, limits.FOUND_MAX))}
        if cursor is not None:
            query["cursor"] = cursor
        async with aclosing(_searched(transport, _json_lines(path, query))) as values:
            async for value in values:
                if value.get("kind") == "end":  # every response has an "end" object, but only the last is yielded
                    runs += int(value.get("runs") or 0)
                    cursor = value.get("next") or None
                    if cursor is None or lines_left <= 0:
                        yield dict(value) | {"runs": runs}
                        return
                else:
                    yield value
                    if value.get("kind") == "line" and not value.get("is_cut"):  # a long line counts at its last part
                        lines_left -= 1


def _json_lines(path: str, parameters: Mapping[str, str]) -> Request:
    return Request(method="GET", path=path, parameters=parameters, headers={"Accept": _JSON_LINES})


async def _searched(transport: Transport, request: Request) -> AsyncGenerator[dict[str, Any]]:
    """Send one log search request and yield its results as JSON objects.

    If the connection breaks, send the request again and skip the results that were already yielded.
    """
    reconnector = streams.StreamReconnector(transport)
    position = LinePosition(come_again=True)
    refused: set[object] = set()  # the runs that were already reported as not searchable
    while True:
        position.begin()
        try:
            async with reconnector.open(request) as chunks:
                async for line in streams.lines(chunks):
                    value = _object(line) if line.strip() else {}
                    match value.get("kind"):
                        case "end":
                            yield value
                            return
                        case "line":
                            fresh = position.fresh(value)
                            if fresh is not None:
                                reconnector.note_progress()
                                yield fresh
                        case "refused" if value["run"] not in refused:
                            refused.add(value["run"])
                            yield value
            await reconnector.pause()  # the response was truncated: it had no "end" object
        except CONNECTION_ERRORS as error:
            await reconnector.pause(error)


def piece_of(value: Mapping[str, Any]) -> Chunk | Gap:
    """Convert a JSON object from a log response to a `Chunk` of output, or to a `Gap` if it reports missing output."""
    common: dict[str, Any] = _source(value) | {"number": int(value["number"])}
    if value.get("kind") != "gap":
        return Chunk(**common, data=bytes_of(value))
    return _gap(value, common)


def line_of(value: Mapping[str, Any]) -> Line | Gap:
    """Convert a JSON object from a log response to a `Line`, or to a `Gap` if it reports missing output."""
    common = _source(value)
    if value.get("kind") == "gap":
        return _gap(value, common | {"number": int(value.get("number") or 0)})
    return Line(
        **common,
        line=int(value["line"]),
        text=str(value["text"]),
        is_cut=bool(value.get("is_cut")),
        is_open=bool(value.get("is_open")),
        run=str(value.get("run") or ""),
        title=_title(value) if "name" in value else "",
    )


def search_result_of(value: Mapping[str, Any]) -> Line | Unread | Searched:
    """Convert one JSON object from a log search response to the corresponding dataclass.

    The result is a `Line` for a matching line, `Unread` for a run that could not be searched, or `Searched` for the
    summary that ends the response.
    """
    if value.get("kind") == "end":
        return Searched(runs=int(value.get("runs") or 0), next=value.get("next") or None)
    if value.get("kind") == "refused":
        return Unread(title=_title(value), text=str(value["text"]))
    found = line_of(value)
    assert isinstance(found, Line), "a search returns no gaps"
    return found


def _title(value: Mapping[str, Any]) -> str:
    return f"{value['name']}#{value['number']}"


def _gap(value: Mapping[str, Any], common: Mapping[str, Any]) -> Gap:
    missing = value.get("missing")
    return Gap(
        **common,
        missing=None if missing is None else int(missing),
        reason=str(value.get("reason") or ""),
        text=str(value.get("text") or ""),
    )


def _source(value: Mapping[str, Any]) -> dict[str, Any]:
    return {
        "task": str(value["task"]),
        "attempt": int(value["attempt"]),
        "step": str(value["step"]),
        "stream": str(value["stream"]),
        "at": str(value.get("at") or ""),
    }


def _object(line: bytes) -> dict[str, Any]:
    try:
        value = json.loads(line)
    except ValueError:
        value = None
    if not isinstance(value, dict):
        raise PistageError(Code.INTERNAL, "the master sent output that is not JSON", hint="is it a Pistage master?")
    return value
