"""On the leader, exports the trace of each run that ends.

The state is the queue: a replicated cursor follows the history of events. So no run waits for the collector, a backlog
takes no memory, and the next leader continues. Delivery is at least once, with the same ids.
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

_POLL_S: Final = 1.0  # runs that end within this time share a request and a Raft entry
_EVENTS_AT_ONCE: Final = 1_000
_SPANS_AT_ONCE: Final = 200  # about 100 KB; proxies often refuse more than 1 MiB
_AGE_MAX_MS: Final = 24 * 3_600 * 1_000
_BACKOFF_STEPS: Final = 4  # 1, 4, 16 and then always 64 s


class TraceExporter:
    """Run `serve` while this master leads. `url_of_run` gives a run's page from its project and id."""

    def __init__(
        self, replica: Replica, endpoint: OtlpEndpoint, status: ExportStatus, url_of_run: Callable[[str, str], str]
    ) -> None:
        self._replica, self._endpoint, self._status, self._url_of_run = replica, endpoint, status, url_of_run
        self._cursor = 0

    async def open(self) -> None:
        """Call at the master's start. Unless a cursor is replicated, the export begins with the next run that ends."""
        async with self._replica.reader.single() as snapshot:
            self._cursor = await trace_queries.last_event(snapshot)

    async def serve(self) -> None:
        """Export until cancelled."""
        async with self._replica.reader.single() as snapshot:
            recorded = await trace_queries.cursor(snapshot)
        self._cursor = self._cursor if recorded is None else recorded
        is_recorded = recorded is not None or await self._record()
        try:
            async with aiohttp.ClientSession(cookie_jar=aiohttp.DummyCookieJar()) as session:
                while True:
                    async with self._replica.reader.single() as snapshot:
                        events = await trace_queries.events_after(snapshot, self._cursor, _EVENTS_AT_ONCE)
                    if ends := [event for event in events if event["is_end"]]:
                        await self._export(session, ends)
                    self._cursor = events[-1]["id"] if events else self._cursor
                    if ends or not is_recorded:
                        is_recorded = await self._record()
                    await asyncio.sleep(_POLL_S if len(events) < _EVENTS_AT_ONCE else 0)
        finally:
            self._status.is_failing = False  # only the leader knows

    async def _record(self) -> bool:
        """Replicate the cursor, if that is possible now. Export goes on without it."""
        if self._replica.command_version < versions.SINCE[RecordTraced]:
            return False
        try:
            await self._replica.propose(RecordTraced(event_id=self._cursor))
        except PistageError as refusal:
            await wait_after(refusal, "the progress of traces is not recorded yet")
            return False
        return True

    async def _export(self, session: aiohttp.ClientSession, ends: Sequence[Row]) -> None:
        fresh = [end["run_id"] for end in ends if not self._is_expired(end)]
        if len(fresh) < len(ends):
            log.warning("the traces of %d runs are dropped: they are more than a day old", len(ends) - len(fresh))
            self._status.spans_dropped += len(ends) - len(fresh)  # their roots; a long pause may leave too many to read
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
            except Exception:  # one damaged run must not bring down each leader in turn
                log.exception("run=%s its trace is incomplete", run_id)
        if batch:
            yield batch

    async def _send(self, session: aiohttp.ClientSession, batch: Sequence[TraceSpan], *, newest: Row) -> None:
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
