"""The API route that searches the logs of many runs, newest first, with a time limit per response."""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import time
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Final

from aiohttp import web

from pistage.api_types.logs import PrintedLine, SearchEnd, UnreadRun
from pistage.core import limits
from pistage.core.model import State
from pistage.errors import Code, PistageError
from pistage.master.api.callers import Callers
from pistage.master.api.declaration import JSON_LINES, By, Route, summary
from pistage.master.api.logs.encoding import LineWriter
from pistage.master.api.logs.live_run import LiveRunStatus, OutputContext
from pistage.master.api.logs.request import LogRequestOptions, LogResponseFormat, pattern_in, query_in
from pistage.master.api.logs.response import LogResponse, ReaderResources
from pistage.master.api.logs.streaming import SlicedResponse
from pistage.master.api.masters import Masters
from pistage.master.api.read_consistency import log_freshness_headers
from pistage.master.consensus.replica import Replica
from pistage.master.logs.reading.lines import LineSpan
from pistage.master.logs.reading.locate import OutputUnit
from pistage.master.logs.reading.selection import StreamSelection
from pistage.master.state.queries import log_queries
from pistage.master.web import http
from pistage.master.web.permissions import Permission
from pistage.value import Frozen, Mutable, replace

# Before a search, this many runs at a time are compared with the other masters, to fetch any missing logs. The number
# is small because these runs share one timeout. After an election, a run of 30 tasks takes about 30 ms.
_RUNS_AT_ONCE: Final = 8
#: Tolerance for clock skew on agents: log timestamps may be earlier or later than the times of their run.
_CLOCK_SKEW_MS: Final = 3_600_000
_UNTIL_MAX_MS: Final = 1 << 53  # later than any real time, but far below the largest integer that SQLite stores
_FROM_NEWEST_RUN: Final = ""  # in place of a run id, in the cursor of the first page
# RUN_ID[.LINE[.SENT]]; see `_Cursor`.
_CURSOR = re.compile(r"([0-9a-z]{26})(?:\.(\d{1,18})(?:\.(\d{1,18}))?)?", re.ASCII)


class _Cursor(Frozen, kw_only=False):
    """The pagination cursor of a log search: the run and line number at which the search continues.

    A gap in the logs can split a line into several parts that share one line number. `sent` counts the parts of the
    current line that were already sent.
    """

    run_id: str
    line: int = 0
    sent: int = 0

    def after_sending(self, line: int) -> _Cursor:
        """Return the cursor after one more part of the line with the number `line` has been sent."""
        return replace(self, line=line, sent=self.sent + 1 if line == self.line else 1)

    def __str__(self) -> str:
        return f"{self.run_id}.{self.line}" + (f".{self.sent}" if self.sent else "")


class _SearchedRun(Frozen, kw_only=False):
    """A run whose logs are searched."""

    id: str
    name: str
    number: int

    @property
    def json_fields(self) -> str:
        """Return the run's id, name and number as a JSON fragment without braces.

        It is inserted into each search result to show which run the matching line is from.
        """
        named = {"run": self.id, "name": self.name, "number": self.number}
        return json.dumps(named, ensure_ascii=False).removeprefix("{").removesuffix("}") + ", "


class SearchHandlers(Mutable, kw_only=False):
    """The route /api/v1/logs, which searches the logs of a project's runs."""

    replica: Replica
    masters: Masters
    callers: Callers
    readers: ReaderResources
    output_context: OutputContext

    @Route(
        "GET",
        "/api/v1/logs",
        Permission.VISITOR,
        By.LEADER,
        query="grep regex ignore_case name state since until task step stream limit cursor",
        ignored="min_index",
        answers={200: {JSON_LINES: PrintedLine | UnreadRun | SearchEnd}},
    )
    @summary("""Search the logs of all runs, the newest first, for lines that contain ?grep=, or match it with
    &regex=. &ignore_case= ignores case; &name= &state= &since= &until= &task= &step= &stream= select runs and
    logs. A response has at most &limit= lines, and ends after ten seconds. Its last object has `next`: the
    &cursor= to continue, or null.""")
    async def search(self, request: web.Request) -> web.StreamResponse:
        pattern = pattern_in(request)
        if pattern is None:
            raise PistageError(Code.USAGE, "grep: give the text to search for")
        state = request.query.get("state")
        if state is not None and state not in set(State):
            raise PistageError(Code.USAGE, f"state: expected one of {', '.join(State)}, got {state[:50]!r}")
        options = LogRequestOptions(
            form=LogResponseFormat.JSON,
            query=query_in(request),
            by=OutputUnit.LINE,
            offset=0,
            limit=http.number_in(request, "limit", limits.FOUND_DEFAULT, least=1, most=limits.FOUND_MAX),
            pattern=pattern,
            is_stale=http.is_set(request, "stale"),
        )
        cursor = _cursor_in(request)
        if not options.is_stale:
            await self.replica.read_barrier()
        with self.readers.reader(is_visitor=self.callers.is_visitor(request), project=self.callers.project_of(request)):
            async with self.readers.searchers.slot():  # if no slot is free, fail before the response starts
                pass
            sender = SlicedResponse(request, "application/x-ndjson", self.readers.turns)
            if options.is_stale:
                sender.headers.update(log_freshness_headers(self.masters))
            await sender.begin()
            try:
                search = _Search(self.output_context, self.readers, sender, options)
                await search.run(self._pages_of_runs(request, options, cursor.run_id), cursor)
                return await sender.end()
            except PistageError as refusal:  # abort, so that the client knows the response is incomplete
                request.protocol.force_close()
                raise ConnectionError(str(refusal)) from None

    async def _pages_of_runs(
        self, request: web.Request, options: LogRequestOptions, newest: str
    ) -> AsyncGenerator[list[_SearchedRun]]:
        """Yield pages of runs to search, starting at the run `newest` and going back in time."""
        project = self.callers.project_of(request)
        state = request.query.get("state")
        name = request.query.get("name")
        until = min(options.query.until, _UNTIL_MAX_MS) + _CLOCK_SKEW_MS
        since = options.query.since - _CLOCK_SKEW_MS
        # `before` is an exclusive bound. "~" sorts after every character of an id, so this includes the run `newest`,
        # or every run if `newest` is `_FROM_NEWEST_RUN`.
        before = newest + "~"
        while True:
            async with self.replica.reader.snapshot() as snapshot:
                rows = await log_queries.runs_to_search(
                    snapshot,
                    project,
                    state=state,
                    name=name,
                    before=before,
                    since=since,
                    until=until,
                    count=_RUNS_AT_ONCE,
                    hides_remote=self.callers.is_visitor(request),
                )
            if not rows:
                return
            yield [_SearchedRun(row["id"], row["name"], row["number"]) for row in rows]
            before = rows[-1]["id"]


class _Search:
    """A log search across many runs, which produces one response."""

    def __init__(
        self, context: OutputContext, resources: ReaderResources, sender: SlicedResponse, options: LogRequestOptions
    ) -> None:
        self._context = context
        self._resources = resources
        self._sender = sender
        self._options = options
        self._lines_left = options.limit
        self._searched_runs = 0
        self._deadline = time.monotonic() + limits.SEARCH_S

    async def run(self, pages: AsyncGenerator[list[_SearchedRun]], cursor: _Cursor) -> None:
        """Search the runs and write the matching lines, followed by the cursor for the next page."""
        async with aclosing(pages):
            stopped_at = await self._search_pages(pages, cursor)
        end = {"kind": "end", "next": None if stopped_at is None else str(stopped_at), "runs": self._searched_runs}
        await self._sender.add(json.dumps(end) + "\n")

    async def _search_pages(self, pages: AsyncGenerator[list[_SearchedRun]], cursor: _Cursor) -> _Cursor | None:
        """Search until the limit or the deadline, and return where to continue. Return None after the last run."""
        async for runs in pages:
            if not self._options.is_stale:
                await self._fetch_missing_logs(runs)
            for run in runs:
                start = cursor if run.id == cursor.run_id else _Cursor(run.id)
                if self._is_done():
                    return start
                stopped_at = await self._search_run(run, start)
                if stopped_at is not None:
                    return stopped_at
        return None

    def _is_done(self) -> bool:
        # Search at least one run, so that repeated requests always make progress.
        return not self._lines_left or (self._searched_runs > 0 and time.monotonic() > self._deadline)

    async def _fetch_missing_logs(self, runs: list[_SearchedRun]) -> None:
        """Complete this master's copy of the logs of `runs` from the other masters, for all runs concurrently."""
        async with asyncio.TaskGroup() as group:
            for run in runs:
                group.create_task(self._fetch_missing_logs_of(run.id))

    async def _fetch_missing_logs_of(self, run_id: str) -> None:
        with contextlib.suppress(PistageError):  # reading the run raises the error again
            await self._context.replication.readable(run_id)

    async def _search_run(self, run: _SearchedRun, start: _Cursor) -> _Cursor | None:
        """Search one run's logs from `start`, and send the matching lines to the client.

        Return the position at which the next request must continue, or None if the whole run was searched.
        """
        # An earlier response has sent `start.sent` parts of the first line. They are found again and then skipped.
        options = replace(self._options, offset=start.line, limit=self._lines_left + start.sent)
        selection = StreamSelection(run.id, [run.id], options.query)
        status = LiveRunStatus(
            context=self._context,
            files=self._resources.files,
            sender=self._sender,
            is_stale=options.is_stale,
            includes_kept=False,
            has_gaps=False,
        )
        await status.update_attempts(selection)
        matches = LogResponse(options, selection, resources=self._resources, live=status, sender=self._sender)
        writer = LineWriter(options, selection, self._resources.files, self._sender, more=run.json_fields)
        self._searched_runs += 1
        try:
            await matches.prepare()
            return await self._send_matches(matches, writer, start)
        except PistageError as refusal:
            if refusal.code is not Code.STORAGE:
                raise
            # Damaged logs in one run must not abort the search of other runs.
            await self._sender.add(f'{{"kind": "refused", {run.json_fields}"text": {json.dumps(str(refusal))}}}\n')
            return None

    async def _send_matches(self, matches: LogResponse, writer: LineWriter, start: _Cursor) -> _Cursor | None:
        """Send a run's matching lines. Return where to continue if the limit or the deadline is reached first."""
        parts_to_skip = start.sent
        last_sent = start
        async with aclosing(matches.lines()) as batches:
            async for batch in batches:
                for line in batch:
                    assert isinstance(line, LineSpan), "a search returns no gaps"
                    if parts_to_skip and line.number == start.line:
                        parts_to_skip -= 1
                        continue
                    await writer.line(line)
                    self._lines_left -= 1
                    last_sent = last_sent.after_sending(line.number)
                    if not self._lines_left:
                        break
                await self._sender.flush()
                if not self._lines_left or time.monotonic() > self._deadline:
                    has_read_further = matches.next_line > last_sent.line
                    return _Cursor(start.run_id, matches.next_line) if has_read_further else last_sent
        return None


def _cursor_in(request: web.Request) -> _Cursor:
    text = request.query.get("cursor", "")
    match = _CURSOR.fullmatch(text)
    if match is not None:
        run_id, line, sent = match.groups()
        return _Cursor(run_id, int(line or 0), int(sent or 0))
    if text:
        raise PistageError(Code.USAGE, f"cursor: expected the `next` of a page, got {text[:50]!r}")
    return _Cursor(_FROM_NEWEST_RUN)
