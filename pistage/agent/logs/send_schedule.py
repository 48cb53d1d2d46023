"""Decides which log stream of the outbox sends the next message to the master.

Small writes are coalesced, so a stream's next message may only become due a little later (`OutputStream.due`). A stream
whose message is due is "ready", and ready streams take turns. A stream whose message is due later has an "alarm".

All times are in monotonic seconds.
"""

from __future__ import annotations

import asyncio
import heapq
import math
from collections import OrderedDict
from collections.abc import Mapping
from itertools import count

from pistage.agent.logs.stream import OutputStream, StreamKey
from pistage.wire import OutputFrame, OutputGap, now_ms


class SendSchedule:
    """The ready streams and the alarms. `streams` is the outbox's own, changing mapping of its open streams."""

    def __init__(self, streams: Mapping[StreamKey, OutputStream]) -> None:
        self._streams = streams
        self._ready: OrderedDict[StreamKey, OutputStream] = OrderedDict()  # in the order of their turns
        self._alarms: list[tuple[float, int, OutputStream]] = []  # a heap of (time, tie breaker, stream)
        self._earliest_alarm_of: dict[StreamKey, float] = {}
        self._tie_breakers = count()  # orders alarms with equal times, since streams cannot be compared
        self.has_changed = asyncio.Event()  # set when a stream becomes ready or gets an earlier alarm

    def update(self, stream: OutputStream, now: float) -> None:
        """Make a stream ready if its next message is due, or set an alarm for when it will be."""
        if stream.key in self._ready:
            return
        due = stream.due()
        if due is None:
            return
        if due <= now:
            self._ready[stream.key] = stream
            self.has_changed.set()
        elif due < self._earliest_alarm_of.get(stream.key, math.inf):
            self._earliest_alarm_of[stream.key] = due
            heapq.heappush(self._alarms, (due, next(self._tie_breakers), stream))
            self.has_changed.set()

    def remove(self, key: StreamKey) -> None:
        """Forget a dropped stream. Its alarms stay in the heap, and are ignored when their time comes."""
        self._ready.pop(key, None)
        self._earliest_alarm_of.pop(key, None)

    def next_alarm_at(self) -> float | None:
        """Return the time of the earliest alarm, or None if there is none."""
        if not self._alarms:
            return None
        at, _, _ = self._alarms[0]
        return at

    def take_message(self, now: float) -> OutputFrame | OutputGap | None:
        """Handle the alarms whose time has come, and take a message from the first ready stream that has one."""
        while (alarm_at := self.next_alarm_at()) is not None and alarm_at <= now:
            _, _, stream = heapq.heappop(self._alarms)
            if self._streams.get(stream.key) is stream:  # otherwise it was dropped or replaced since
                self._earliest_alarm_of.pop(stream.key, None)
                self.update(stream, now)
        while self._ready:
            _, stream = self._ready.popitem(last=False)
            due = stream.due()
            message = stream.take(at=now_ms(), now=now) if due is not None and due <= now else None
            self.update(stream, now)
            if message is not None:
                return message
        return None
