"""Parses the options of a log request from its query string and headers.

Logs are stored in the chunks in which they arrived (`OutputUnit.PIECE`). In a stream of server-sent events, an event's
id is the number of its chunk. `http.LAST_EVENT` (2**53) is the id that marks the end of such a stream.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from enum import Enum, auto
from typing import Final

from aiohttp import web

from pistage.errors import Code, PistageError
from pistage.master.logs.reading.locate import OutputUnit
from pistage.master.logs.reading.pattern import LinePattern
from pistage.master.logs.reading.selection import OutputQuery
from pistage.master.state.timestamps import FOREVER
from pistage.master.web import http
from pistage.value import Frozen, replace

STREAMS: Final = {"stdout": 1, "stderr": 2}
OFFSET_MAX: Final = http.LAST_EVENT  # in bytes, lines or records; larger than any log
#: An event's number, optionally followed by a byte offset within that log chunk: "7" or "7.8192".
_EVENT_ID = re.compile(r"(\d{1,19})(?:\.(\d{1,18}))?", re.ASCII)
_RUN_EVENT_MAX: Final = (1 << 63) - 1  # the largest integer that SQLite stores
WITHOUT_LIMIT: Final = 1 << 62
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_OFFSET = re.compile(r"-?\d{1,18}", re.ASCII)
_WHOLE_CHUNK: Final = 0  # in place of a number of bytes: the event id has no byte offset, so the client has all of them


class LogResponseFormat(Enum):
    """The format of a log response: raw bytes, text, JSON Lines or server-sent events."""

    BYTES = auto()
    TEXT = auto()
    JSON = auto()
    EVENTS = auto()


class LogRequestOptions(Frozen):
    """The parsed options of a request for a run's logs: which logs to return, and in which format.

    The field `by` selects the unit of `offset` and `limit`: bytes, lines or chunks. `part` is for a client that resumes
    in the middle of a chunk. It is the number of bytes of the first chunk that the client already has.
    """

    form: LogResponseFormat
    query: OutputQuery
    by: OutputUnit
    offset: int
    limit: int
    part: int = 0
    includes_kept: bool = False  # include the logs of earlier runs whose task results this run reuses
    pattern: LinePattern | None = None  # return only matching lines; `limit` counts matches
    has_hits: bool = False  # return only the line numbers of matches; `limit` caps how many are listed
    before: int | None = None  # search only the lines that precede this line number, and report missing output there
    has_controls: bool = False  # keep ANSI control sequences
    has_times: bool = False
    is_by_time: bool = False
    is_followed: bool = False
    is_stale: bool = False  # accept this master's copy of the logs, even if it is not up to date

    @property
    def has_lines(self) -> bool:
        """Return whether the response consists of lines, as opposed to chunks in the form in which they arrived."""
        if self.pattern is not None:
            return True
        is_by_line = self.by is OutputUnit.LINE
        if self.form is LogResponseFormat.TEXT:
            return is_by_line or self.has_times
        return self.form is LogResponseFormat.JSON and is_by_line

    @property
    def counts_lines(self) -> bool:
        """Return whether the request's `limit` is a number of log lines, as opposed to bytes or chunks.

        In a search, it always is.
        """
        return self.by is OutputUnit.LINE or self.pattern is not None

    @property
    def is_simple_stream(self) -> bool:
        """Return whether the logs can be streamed at once, without first searching for the start position.

        That is the case if the request asks for server-sent events, gives its start as a log chunk number, and has
        neither a limit nor a start time.
        """
        starts_at_chunk = self.by is OutputUnit.PIECE and self.offset >= 0  # a negative offset counts from the end
        is_unrestricted = self.limit == WITHOUT_LIMIT and not self.query.since
        return self.form is LogResponseFormat.EVENTS and starts_at_chunk and is_unrestricted


def options_in(request: web.Request) -> LogRequestOptions:
    """Parse the options of a log request. Raises PistageError `usage` if they are invalid."""
    query = request.query
    # A download link cannot set the Accept header.
    form = LogResponseFormat.BYTES if http.is_set(request, "download") else _form(request.headers.get("Accept", ""))
    default_unit = OutputUnit.BYTE if form in {LogResponseFormat.BYTES, LogResponseFormat.TEXT} else OutputUnit.PIECE
    options = LogRequestOptions(
        form=form,
        query=query_in(request),
        by=OutputUnit(_one_of(request, "by", [str(by) for by in OutputUnit], default_unit)),
        offset=_offset(query.get("offset", "0")),
        limit=http.number_in(request, "limit", WITHOUT_LIMIT, least=1),
        includes_kept="kept" not in query or http.is_set(request, "kept"),
        pattern=pattern_in(request),
        has_hits=http.is_set(request, "hits"),
        before=http.number_in(request, "before", 0, least=1) if "before" in query else None,
        has_controls=http.is_set(request, "ansi"),
        has_times=http.is_set(request, "timestamps"),
        is_by_time=_one_of(request, "order", ["arrival", "time"], "arrival") == "time",
        is_followed=http.is_set(request, "follow"),
        is_stale=http.is_set(request, "stale"),
    )
    if form is LogResponseFormat.EVENTS:
        options = _event_options(request, options)
    _refuse_contradictions(options)
    return options


def query_in(request: web.Request) -> OutputQuery:
    """Parse the parameters that select logs by task, step, attempt, stream and time."""
    query = request.query
    stream = query.get("stream")
    if stream is not None and stream not in STREAMS:
        raise PistageError(Code.USAGE, f"stream: expected stdout or stderr, got {stream[:50]!r}")
    return OutputQuery(
        task=query.get("task"),
        step=query.get("step"),
        attempt=query.get("attempt"),
        stream=STREAMS.get(stream or ""),
        since=time_in(request, "since", 0),
        until=time_in(request, "until", FOREVER),
    )


def pattern_in(request: web.Request) -> LinePattern | None:
    """Return the search pattern that lines must match, or None if the request is not a search."""
    text = request.query.get("grep")
    if text is None:
        return None
    return LinePattern(text, is_regex=http.is_set(request, "regex"), ignores_case=http.is_set(request, "ignore_case"))


def last_event(request: web.Request) -> tuple[int, int] | None:
    """Return where a reconnecting client left off in a stream of server-sent events, or None if the request has no
    valid event id.

    The result is the number of the last log chunk that the client received, and how many bytes of that chunk it has (0
    means all).
    """
    match = _event_id_in(request)
    if match is None:
        return None
    chunk_number, received_bytes = match.groups()
    return min(int(chunk_number), OFFSET_MAX), int(received_bytes or _WHOLE_CHUNK)


def last_run_event(request: web.Request) -> int:
    """Return the id of the last run event that a reconnecting client received, or 0 if it sent no id.

    A client that has seen the end of the stream sends the special id `LAST_EVENT`. The highest possible id is returned
    in that case, because real ids can exceed `LAST_EVENT` after a restore from backup.
    """
    match = _event_id_in(request)
    number = 0 if match is None else int(match[1])
    return _RUN_EVENT_MAX if number == http.LAST_EVENT else min(number, _RUN_EVENT_MAX)


def _event_id_in(request: web.Request) -> re.Match[str] | None:
    return _EVENT_ID.fullmatch(request.headers.get("Last-Event-ID", request.query.get("after", "")))


def _event_options(request: web.Request, options: LogRequestOptions) -> LogRequestOptions:
    """Adapt the options for an event stream, which always follows the log and resumes after the last event id."""
    if options.counts_lines or options.is_by_time:
        raise PistageError(
            Code.USAGE, "event streams send chunks in arrival order and do not support by=line, grep or order=time"
        )
    options = replace(options, is_followed=True)
    last = last_event(request)
    if last is None:
        return options
    chunk_number, received_bytes = last
    if received_bytes == _WHOLE_CHUNK:
        return replace(options, by=OutputUnit.PIECE, offset=chunk_number + 1, part=0)
    return replace(options, by=OutputUnit.PIECE, offset=chunk_number, part=received_bytes)


def _refuse_contradictions(options: LogRequestOptions) -> None:
    is_search_in_order = options.pattern is not None and not options.is_by_time
    allows_hits = is_search_in_order and options.form is LogResponseFormat.JSON
    ignores_before = options.form is LogResponseFormat.EVENTS
    allows_before = ignores_before or (is_search_in_order and not options.has_hits)
    if options.has_hits and not allows_hits:
        raise PistageError(Code.USAGE, "hits: needs grep=, a JSON Lines response, and no order=time")
    if options.before is not None and not allows_before:
        raise PistageError(Code.USAGE, "before: needs grep=, and neither hits= nor order=time")
    if options.is_by_time and options.is_followed:
        raise PistageError(Code.USAGE, "order=time cannot be combined with follow")


def _form(accept: str) -> LogResponseFormat:
    if "text/event-stream" in accept:
        return LogResponseFormat.EVENTS
    if "json" in accept:
        return LogResponseFormat.JSON
    return LogResponseFormat.BYTES if "application/octet-stream" in accept else LogResponseFormat.TEXT


def _one_of(request: web.Request, name: str, known: Sequence[str], default: str) -> str:
    text = request.query.get(name, default)
    if text not in known:
        raise PistageError(Code.USAGE, f"{name}: expected {' or '.join(known)}, got {text[:50]!r}")
    return text


def _offset(text: str) -> int:
    if not _OFFSET.fullmatch(text) or abs(int(text)) > OFFSET_MAX:
        raise PistageError(Code.USAGE, f"offset: expected a whole number up to {OFFSET_MAX}, got {text[:50]!r}")
    return int(text)


def time_in(request: web.Request, name: str, default: int) -> int:
    """Parse a time parameter into Unix milliseconds. Raises PistageError `usage` if it is not a valid time."""
    text = request.query.get(name)
    if text is None:
        return default
    if text.isascii() and text.isdigit() and len(text) <= 15:
        return int(text)
    try:
        moment = datetime.fromisoformat(text.replace(" ", "+"))  # an unescaped + in a query is decoded as a space
    except ValueError:
        moment = None
    if moment is None or moment.tzinfo is None or moment < _EPOCH:
        raise PistageError(
            Code.USAGE,
            f"{name}: expected a time, got {text[:50]!r}",
            hint="use the format 2026-10-07T08:00:00Z, or milliseconds since 1970 UTC",
        )
    return (moment - _EPOCH) // timedelta(milliseconds=1)
