"""Reports attempt events to the master in order, and retains them until they are committed."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from itertools import islice
from typing import NamedTuple

from pistage.background import wait_at_most
from pistage.core import codec, limits
from pistage.core.attempt_events import Accepted, AttemptEvent, Finished
from pistage.wire import EventReport

#: Each report costs the masters one commit, so events are batched. While a report is unacknowledged, new events wait up
#: to this long for its acknowledgement.
_GATHER_MAX_S = 0.1
#: New events wait up to this long for a `Finished` event to follow, so that a short attempt's steps need one report.
_END_WAIT_S = 0.02
_RESULTS_BYTES_MAX = limits.MIB


class _SentReport(NamedTuple):
    """A report that awaits its acknowledgement."""

    number: int
    event_count: int


class Reports:
    """Queues attempt events, such as the start or end of a step, until the master confirms that it has committed them.

    Events are sent in order, in batches of at most `REPORT_BATCH_MAX`. Sent events stay at the front of the queue until
    they are confirmed.
    """

    def __init__(self) -> None:
        self._events: deque[AttemptEvent] = deque()  # the sent events, followed by the unsent ones
        self._sent_count = 0  # how many of them are sent
        self._sent_reports: deque[_SentReport] = deque()  # the reports of those events, oldest first
        self._last_report_number = 0
        self._queue_changed = asyncio.Event()
        self._report_acknowledged = asyncio.Event()
        self._has_urgent_event = asyncio.Event()  # set by `Accepted` and `Finished`, and cleared by the next report

    @property
    def has_any(self) -> bool:
        """Return whether the master has yet to confirm any of the attempt events that the agent has queued or sent."""
        return bool(self._events)

    def add(self, event: AttemptEvent) -> None:
        """Queue an attempt's event, such as the end of a step, for sending to the master.

        The caller must first record it in the write-ahead log.
        """
        self._events.append(event)
        if isinstance(event, Accepted | Finished):  # the first step, or the next task, waits for the commit
            self._has_urgent_event.set()
        self._queue_changed.set()

    def begin_session(self, first: Sequence[AttemptEvent] = ()) -> None:
        """Prepare to send all unconfirmed attempt events again, after the agent has connected to a master.

        The events in `first` are sent before the others.
        """
        if first:
            self._events = deque([*first, *(event for event in self._events if event not in first)])
        self._sent_reports.clear()
        self._sent_count = 0
        self._queue_changed.set()

    def forget(self, attempt_id: str) -> None:
        """Discard the events of one attempt that are still waiting to be sent to the master.

        Events that were already sent stay in the queue until they are acknowledged, because an acknowledgement removes
        a fixed number of events from the front of the queue.
        """
        events = list(self._events)
        sent = events[: self._sent_count]
        unsent = [event for event in events[self._sent_count :] if event.attempt_id != attempt_id]
        self._events = deque(sent + unsent)

    async def pump(self, send: Callable[[EventReport], Awaitable[None]]) -> None:
        """Keep sending queued attempt events to the master in batches through `send`, until cancelled."""
        while True:
            self._queue_changed.clear()
            is_all_sent = len(self._events) == self._sent_count
            if is_all_sent:
                await self._queue_changed.wait()
                await self._wait_for_more_events()
                continue
            self._has_urgent_event.clear()
            batch = self._next_batch()
            self._last_report_number += 1
            self._sent_count += len(batch)
            self._sent_reports.append(_SentReport(self._last_report_number, len(batch)))
            await send(EventReport(number=self._last_report_number, events=batch))

    def on_reported(self, number: int) -> list[AttemptEvent]:
        """Handle the master's confirmation that it has committed all batches of attempt events up to batch `number`.

        Remove those events from the queue, and return them.
        """
        self._report_acknowledged.set()
        committed: list[AttemptEvent] = []
        while self._sent_reports and self._sent_reports[0].number <= number:
            report = self._sent_reports.popleft()
            self._sent_count -= report.event_count
            committed += [self._events.popleft() for _ in range(report.event_count)]
        return committed

    def _next_batch(self) -> tuple[AttemptEvent, ...]:
        """Return the next unsent attempt events to send to the master in one message.

        There are at most `REPORT_BATCH_MAX`, and fewer if the outputs, test reports and summaries in them would be too
        large for one Raft log entry.
        """
        batch: list[AttemptEvent] = []
        size = 0
        for event in islice(self._events, self._sent_count, self._sent_count + limits.REPORT_BATCH_MAX):
            if isinstance(event, Finished):
                size += len(codec.to_json(Finished, event).encode(errors="replace"))
            if size > _RESULTS_BYTES_MAX and batch:
                break
            batch.append(event)
        return tuple(batch)

    async def _wait_for_more_events(self) -> None:
        """Wait briefly for more events, so that they go into the same report."""
        await wait_at_most(self._has_urgent_event, _END_WAIT_S)
        if self._sent_reports:
            self._report_acknowledged.clear()
            await wait_at_most(self._report_acknowledged, _GATHER_MAX_S)
