"""Exports an OpenTelemetry trace for each finished run, from the leader.

There is no queue in memory. The exporter reads the cluster's event history, and keeps a cursor: the id of the last
event that it has handled. The cursor is saved in the replicated state. Runs therefore never wait for the collector, and
a new leader continues where the last one stopped. A span may be sent more than once, always with the same id.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import random
from collections.abc import AsyncIterator, Callable, Sequence
from sqlite3 import Row
from typing import Final

import aiohttp

from pistage.client.aio import through_proxy
from pistage.client.tls import system_tls_context
from pistage.core.commands import RecordTraced, versions
from pistage.core.notices import retry_delay_ms
from pistage.errors import PistageError
from pistage.master.consensus.due_work import wait_after
from pistage.master.consensus.replica import Replica
from pistage.master.state.queries import trace_queries
from pistage.master.traces.otlp import OtlpEndpoint, TraceSpan
from pistage.master.traces.spans import load_spans
from pistage.master.traces.status import ExportStatus

log = logging.getLogger(__name__)

_POLL_S: Final = 1.0  # runs that finish within this interval share a request and a Raft entry
_EVENTS_AT_ONCE: Final = 1_000
_SPANS_AT_ONCE: Final = 200  # about 100 KB; proxies often reject more than 1 MiB
_AGE_MAX_MS: Final = 24 * 3_600 * 1_000
_BACKOFF_STEPS: Final = 4  # 1, 4, 16 and then always 64 s


class TraceExporter:
    """Sends the traces of finished runs to an OTLP collector. Run `serve` while this master is the leader.

    `url_of_run` returns the URL of a run's page, given its project and id.
    """

    def __init__(
        self, replica: Replica, endpoint: OtlpEndpoint, status: ExportStatus, url_of_run: Callable[[str, str], str]
    ) -> None:
        self._replica = replica
        self._endpoint = endpoint
        self._status = status
        self._url_of_run = url_of_run
        self._cursor = 0

    async def open(self) -> None:
        """Make the trace export start at the current end of the event history. Call this on master startup.

        Runs that finished earlier are then not exported. If a leader has saved an export position in the replicated
        state, that position takes precedence.
        """
        async with self._replica.reader.single() as snapshot:
            self._cursor = await trace_queries.last_event(snapshot)

    async def serve(self) -> None:
        """Export traces until cancelled."""
        async with self._replica.reader.single() as snapshot:
            recorded = await trace_queries.cursor(snapshot)
        if recorded is None:
            is_recorded = await self._record()
        else:
            self._cursor = recorded
            is_recorded = True
        try:
            async with aiohttp.ClientSession(
                connector=aiohttp.TCPConnector(ssl=system_tls_context()),
                cookie_jar=aiohttp.DummyCookieJar(),
                middlewares=[through_proxy],
            ) as session:
                while True:
                    async with self._replica.reader.single() as snapshot:
                        events = await trace_queries.events_after(snapshot, self._cursor, _EVENTS_AT_ONCE)
                    ends = [event for event in events if event["is_end"]]  # the events with which runs finished
                    if ends:
                        await self._export(session, ends)
                    if events:
                        self._cursor = events[-1]["id"]
                    if ends or not is_recorded:  # save the cursor after an export, or retry a failed save
                        is_recorded = await self._record()
                    has_caught_up = len(events) < _EVENTS_AT_ONCE
                    await asyncio.sleep(_POLL_S if has_caught_up else 0)
        finally:
            self._status.is_failing = False  # only the leader reports export failures

    async def _record(self) -> bool:
        """Save how far the trace export has progressed, so that a new leader can continue from there.

        The position is an event id, and is saved in the replicated state. Returns whether it was saved. A failure does
        not stop the export.
        """
        if self._replica.command_version < versions.SINCE[RecordTraced]:
            return False
        try:
            await self._replica.propose(RecordTraced(event_id=self._cursor))
        except PistageError as refusal:
            await wait_after(refusal, "cannot record the trace export cursor")
            return False
        return True

    async def _export(self, session: aiohttp.ClientSession, ends: Sequence[Row]) -> None:
        """Export the traces of finished runs. Each of `ends` is the event with which one run ended."""
        fresh = [end["run_id"] for end in ends if not self._is_expired(end)]
        if len(fresh) < len(ends):
            log.warning("the traces of %d runs are dropped: they are more than a day old", len(ends) - len(fresh))
            # Count one span per dropped run. After a long pause, there may be too many runs to load and count all their
            # spans.
            self._status.spans_dropped += len(ends) - len(fresh)
        async for batch in self._batches(fresh):
            await self._send(session, batch, newest=ends[-1])

    def _is_expired(self, end: Row) -> bool:
        return bool(self._replica.now_ms() >= end["at"] + _AGE_MAX_MS)

    async def _batches(self, run_ids: Sequence[str]) -> AsyncIterator[list[TraceSpan]]:
        batch = []
        for run_id in run_ids:
            try:
                async for span in load_spans(self._replica.reader, run_id, self._url_of_run):
                    batch.append(span)
                    if len(batch) == _SPANS_AT_ONCE:
                        yield batch
                        batch = []
            except Exception:  # one damaged run must not crash each leader in turn
                log.exception("run=%s its trace is incomplete", run_id)
        if batch:
            yield batch

    async def _send(self, session: aiohttp.ClientSession, batch: Sequence[TraceSpan], *, newest: Row) -> None:
        """Send a batch of spans, and retry until the collector accepts or finally rejects them.

        `newest` is the end event of the latest run in this export. Once that is too old, the batch is dropped.
        """
        for tries in itertools.count(1):
            result = await self._endpoint.export(session, batch)
            self._status.is_failing = result.is_retryable or result.rejected == len(batch)
            if not result.is_retryable or self._is_expired(newest):
                break
            delay_s = retry_delay_ms(min(tries, _BACKOFF_STEPS), random.random(), result.retry_after_ms) / 1000
            log.warning("cannot export to traces_url: %s; retrying in %.0f s", result.problem, delay_s)
            await asyncio.sleep(delay_s)
        dropped = len(batch) if result.is_retryable else result.rejected
        if dropped:
            log.warning("cannot export to traces_url: %s; %d spans are dropped", result.problem, dropped)
        self._status.spans_dropped += dropped
        self._status.spans_sent += len(batch) - dropped
