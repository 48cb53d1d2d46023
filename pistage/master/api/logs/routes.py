"""The API route that reads or follows the logs of a run.

A "stale" request accepts this master's copy of the logs, even if it is not up to date. "Kept" logs are those of earlier
runs whose task results the run reuses. `readers.reader` counts a client against the limit on concurrent readers, and
`readers.turns` shares the master fairly among them.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator
from typing import Final

from aiohttp import web

from pistage.api_types.logs import PrintedGap, PrintedLine, PrintedPiece
from pistage.core import limits
from pistage.errors import Code, PistageError
from pistage.master.api.callers import Callers
from pistage.master.api.declaration import BYTES, EVENTS, JSON_LINES, TEXT, By, Route, summary
from pistage.master.api.logs.download import attachment
from pistage.master.api.logs.formats import STREAM_NAMES
from pistage.master.api.logs.live_run import LiveRunStatus, OutputContext
from pistage.master.api.logs.request import LogRequestOptions, LogResponseFormat, last_event, options_in
from pistage.master.api.logs.response import LogResponse, ReaderResources
from pistage.master.api.logs.streaming import SlicedResponse
from pistage.master.api.masters import Masters
from pistage.master.api.read_consistency import log_freshness_headers
from pistage.master.consensus.replica import Replica
from pistage.master.logs.reading.selection import OutputQuery, StreamSelection
from pistage.master.state.queries import log_queries, run_queries
from pistage.master.state.timestamps import rfc3339
from pistage.master.web import http
from pistage.master.web.permissions import Permission
from pistage.value import Mutable, field

log = logging.getLogger(__name__)

_ASKED_AGAIN_S: Final = 10.0  # for this long, a retry gets the error of the aborted response
#: The result of `last_event` for a client that has received the final event of the stream. 0 means "all of its bytes".
_END_OF_STREAM: Final = (http.LAST_EVENT, 0)
_CONTENT_TYPES: Final = {
    LogResponseFormat.BYTES: "application/octet-stream",
    LogResponseFormat.TEXT: "text/plain",
    LogResponseFormat.JSON: "application/x-ndjson",
    LogResponseFormat.EVENTS: "text/event-stream",
}


class LogHandlers(Mutable, kw_only=False):
    """The route /api/v1/runs/{id}/logs, which returns a run's logs in the requested format."""

    replica: Replica
    masters: Masters
    callers: Callers
    readers: ReaderResources
    output_context: OutputContext
    #: The error and monotonic time of each response that was aborted midway. Such a response cannot report its error,
    #: so the error is returned when the client retries, which it does at once.
    _unreadable: dict[tuple[str, OutputQuery], tuple[PistageError, float]] = field(default_factory=dict)

    @Route(
        "GET",
        "/api/v1/runs/{id}/logs",
        Permission.VISITOR,
        By.LEADER,
        query="task step attempt stream kept since until ansi timestamps offset limit by order follow grep regex"
        " ignore_case hits before download",
        ignored="min_index",
        answers={200: {**TEXT, **BYTES, JSON_LINES: PrintedPiece | PrintedGap | PrintedLine, **EVENTS}, 204: None},
    )
    @summary("""Read the logs of a run. ?task= &step= &attempt= &stream= &kept= &stale= &since= &until= filter them.
    `Accept` sets the format: `application/octet-stream` for raw bytes, `application/x-ndjson` for chunks or lines,
    `text/event-stream` for numbered events, and anything else for readable text, which supports &ansi= and
    &timestamps=. &offset= and &limit= count in the unit ?by=: `byte`, `piece` (chunk) or `line`. &order=time sorts by
    time, and &follow= continues until the run finishes. ?grep= selects the lines that contain a string, and supports
    &regex= and &ignore_case=; &hits= returns only their line numbers, their count and the search progress, and
    &before= ends the search at a line number. ?download= returns raw bytes as a file, regardless of `Accept`.""")
    async def logs(self, request: web.Request) -> web.StreamResponse:
        options = options_in(request)
        if options.form is LogResponseFormat.EVENTS and last_event(request) == _END_OF_STREAM:
            return http.no_more_events()
        with self.readers.reader(is_visitor=self.callers.is_visitor(request), project=self.callers.project_of(request)):
            return await self._logs(request, options)

    async def _logs(self, request: web.Request, options: LogRequestOptions) -> web.StreamResponse:
        selection, title = await self._selection(request, options)
        self._raise_if_just_failed((selection.run_id, options.query))
        if not options.is_stale:
            # Confirm leadership, because a leader that was deposed without noticing has incomplete logs.
            await self.replica.read_barrier()
        sender = SlicedResponse(request, _CONTENT_TYPES[options.form], self.readers.turns)
        if options.form is LogResponseFormat.BYTES:
            sender.headers["Content-Disposition"] = attachment(_names_of(title, options.query))
        if options.is_stale:
            sender.headers.update(log_freshness_headers(self.masters))
        live = LiveRunStatus(
            context=self.output_context,
            files=self.readers.files,
            is_stale=options.is_stale,
            includes_kept=options.includes_kept,
            has_gaps=options.form is not LogResponseFormat.BYTES,
            sender=sender,
        )
        await live.update_attempts(selection)
        answer = LogResponse(options, selection, resources=self.readers, live=live, sender=sender)
        try:
            await answer.prepare()
            if options.is_followed or options.pattern is not None or request.method == "HEAD":
                await sender.begin()  # the first bytes may take a long time
            await answer.write()
            return await sender.end()
        except PistageError as refusal:
            error = refusal  # what the client is told
            if refusal.code is Code.STORAGE:
                error = _logs_lost(title, refusal)
                log.error("run=%s cannot read the logs: %s", selection.run_id, refusal.message)
                if sender.has_begun:  # it is too late for an error response, so keep the error for the client's retry
                    self._remember((selection.run_id, options.query), error)
            if not sender.has_begun:
                raise error from None
            # Abort the connection, so that the client knows the response is incomplete. Leadership may have been lost.
            request.protocol.force_close()
            raise ConnectionError(str(refusal)) from None

    def _raise_if_just_failed(self, asked: tuple[str, OutputQuery]) -> None:
        """Raise the error that recently aborted a response for the same run and query, if there is one."""
        known = self._unreadable.pop(asked, None)
        if known is not None:
            earlier_error, failed_at = known
            if time.monotonic() < failed_at + _ASKED_AGAIN_S:
                raise earlier_error

    def _remember(self, asked: tuple[str, OutputQuery], error: PistageError) -> None:
        self._unreadable[asked] = (error, time.monotonic())
        if len(self._unreadable) > limits.READERS_MAX:
            del self._unreadable[next(iter(self._unreadable))]  # the oldest entry

    async def _selection(self, request: web.Request, options: LogRequestOptions) -> tuple[StreamSelection, str]:
        """Determine which logs a request asks for.

        Return a `StreamSelection` that describes them, and the run's display name, such as CI#12.
        """
        async with self.replica.reader.snapshot() as snapshot:
            run_id = await self.callers.run_of(request, snapshot, task=options.query.task)
            sources = await log_queries.output_sources(snapshot, run_id, options.query.task)
            dropped = (await log_queries.output_dropped(snapshot, [run_id])).get(run_id)
            title_of = await run_queries.run_titles(snapshot, [run_id])
            title = title_of(run_id)
        if dropped is not None:
            at, reason = dropped
            raise PistageError(Code.NOT_FOUND, f"the logs of {title} were deleted at {rfc3339(at)}: {reason}")
        return StreamSelection(run_id, sources, options.query), title


def _logs_lost(title: str, cause: PistageError) -> PistageError:
    hint = cause.hint or "the logs of other tasks may be complete: request them one by one"
    return PistageError(Code.STORAGE, f"logs of {title} are lost: {cause.message}", hint=hint)


def _names_of(title: str, query: OutputQuery) -> Iterator[str]:
    """Yield the parts of the download's file name: the run, and the selected task, attempt, step and stream.

    For example, the parts are "CI", "12", "build", "attempt 2", "" and "stderr". A part that is not selected is "".
    """
    yield from title.rsplit("#", 1)
    for name, value in (("", query.task), ("attempt", query.attempt), ("step", query.step)):
        yield f"{name} {value}".strip() if value else ""
    yield STREAM_NAMES.get(query.stream or 0, "")
