"""The change feed, which streams changes of the cluster, such as a run finishing, to this master's connected clients.

It records what each Raft command changes, and notifies the clients, or listeners, at a limited rate.

A change has two numbers. `number` is its sequence number in this master's feed. `index` is the Raft log index of the
command that made it, which is the same on all masters. One command can make several changes. A `FeedPosition` has the
`number` of the last change that a client received, and `entry`, the Raft log index up to which it has all changes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import islice, zip_longest
from typing import Final

from pistage.core import limits
from pistage.core.access import DEFAULT_PROJECT
from pistage.core.changes import AgentChanged, AgentRemoved
from pistage.core.machine import Outcome
from pistage.core.shares import FairShareSlots
from pistage.errors import Code, PistageError
from pistage.master.api.feed.encoding import SCHEDULE_ID, encode_changes, for_visitor
from pistage.master.api.feed.recent_changes import ChangedObject, FeedPosition, RecentChange, RecentChanges
from pistage.master.consensus.replica import Replica
from pistage.value import Frozen

_PACE_S: Final = 0.25  # minimum interval between two events of a busy run
# With many listeners, the interval between updates is this time multiplied by their number. That limits their total
# cost to a few percent of a core.
_PACE_OF_EACH_S: Final = 0.001
_READ_AT_ONCE: Final = 128
_BATCH_BYTES: Final = 64 * limits.KIB  # maximum sent to a listener at once
_BATCHES_KEPT: Final = 64
_WOKEN_AT_ONCE: Final = 32


class FeedBatch(Frozen, kw_only=False):
    """A batch of cluster changes, encoded as server-sent events and ready to be sent to one client.

    `position` is the place in the change feed at which the client's next batch starts.
    """

    events: bytes
    position: FeedPosition


class FeedStatus(Frozen, kw_only=False):
    """The current leader, and whether this master's state may be stale."""

    leader: str | None
    is_stale: bool


class Audience(Frozen):
    """The access rights of a listener on the change feed, which determine the changes that it may see.

    A listener sees the changes in its project. A visitor of a public project sees only changes to runs. A cluster
    administrator also sees cluster-wide changes.
    """

    project: str
    is_visitor: bool = False
    is_operator: bool = False

    def hears(self, change: RecentChange) -> bool:
        """Return whether a client with these access rights may see `change` in the change feed.

        Encode the change as an event before calling this method. The check needs the change's project, which may be
        unknown until the change is encoded.
        """
        if not change.project:  # a cluster-wide change
            return self.is_operator
        is_public = change.thing.kind == "run" and not change.is_private
        return change.project == self.project and (is_public or not self.is_visitor)


class ClusterFeed:
    """Streams changes of the cluster state to connected clients as server-sent events.

    To serve a client, enter `with listening()`, then alternate between `next_batch` to get events and `wait` to wait
    for more. `serve` must be running in a background task meanwhile.

    A change is recorded in a buffer as soon as its command is applied, but clients get it only once `serve` has
    published it. Clients with the same position and audience share one batch, which is cached until the next
    publication.
    """

    def __init__(self, replica: Replica, is_lone: Callable[[str], bool] = lambda _: False) -> None:
        self._replica = replica
        self._ring = RecentChanges(replica.applied_index)
        self._published = self._ring.newest  # changes up to here are published to listeners
        self._has_changes = asyncio.Event()
        self._waiting: dict[asyncio.Future[None], None] = {}  # in arrival order
        self._batches: dict[tuple[FeedPosition, Audience], FeedBatch] = {}
        self._reading = asyncio.Lock()
        self._listeners = 0
        self._slots = FairShareSlots("listeners", is_lone)
        self.is_over = False  # this master is stopping
        self.status = self._status_now()
        replica.on_applied(self._record_changes)

    # --- for listeners --------------------------------------------------------------------------------------------

    @contextmanager
    def listening(self, *, is_visitor: bool = False, project: str = DEFAULT_PROJECT) -> Iterator[None]:
        """Count a client as connected to the change feed for the duration of the `with` block.

        Raises PistageError `unavailable` if too many clients are connected.
        """
        most = limits.LISTENERS_MAX // 2 if is_visitor else limits.LISTENERS_MAX  # reserve capacity for members
        if self._listeners >= most:
            raise PistageError(
                Code.UNAVAILABLE, f"{most} other clients are following events on this master", hint="try again"
            )
        self._listeners += 1
        try:
            with self._slots.taken(project, limits.LISTENERS_MAX):
                yield
        finally:
            self._listeners -= 1

    @property
    def newest(self) -> FeedPosition:
        """Return the current end of the change feed. A client that starts there receives only future changes."""
        return self._ring.newest

    def position_of(self, index: int) -> FeedPosition | None:
        """Return where to resume the change feed for a client that has seen all changes up to the Raft log index
        `index`.

        Return None if some later changes are no longer buffered.
        """
        return self._ring.position_of(index)

    async def next_batch(self, position: FeedPosition, audience: Audience) -> FeedBatch | None:
        """Return the next batch of change feed events for a client.

        The batch has the changes after the client's `position` that the client's access rights (`audience`) allow. It
        is empty if there is nothing new. Return None if the client is so far behind that some changes are no longer
        buffered.
        """
        cached = self._batches.get((position, audience))
        if cached is not None:
            return cached
        published = self._published
        changes = self._ring.since(position)
        if changes is None:
            return None
        # A listener that comes from another master may be ahead of this one, and must not receive older states.
        changes = [change for change in changes if change.number <= published.number and change.index > position.entry]
        await self._encode(changes)
        end = FeedPosition(number=max(published.number, position.number), entry=max(published.entry, position.entry))
        batch = _batch_of([change for change in changes if audience.hears(change)], end, audience)
        # If more changes were published during the encoding, this batch is already too old to be cached.
        if published == self._published and len(self._batches) < _BATCHES_KEPT:
            self._batches[position, audience] = batch
        return batch

    async def wait(self, position: FeedPosition, status: FeedStatus) -> bool:
        """Wait until the change feed has something new for a client.

        That is either a change after the client's `position`, or a cluster status that differs from `status`, the last
        one that the client received.

        Return False if the wait times out, in which case the client should be sent a heartbeat.
        """
        if self._published.number > position.number or self.status != status or self.is_over:
            return True
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting[waiter] = None
        try:
            async with asyncio.timeout(limits.SSE_HEARTBEAT_S):
                await waiter
        except TimeoutError:
            return False
        finally:
            self._waiting.pop(waiter, None)
        return True

    # --- background task --------------------------------------------------------------------------------------------

    async def serve(self) -> None:
        """Run the loop that notifies connected clients of cluster changes, until it is cancelled.

        Changes are batched, so that clients are woken at most a few times per second.
        """
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._watch_status())
                while True:
                    await self._has_changes.wait()
                    self._has_changes.clear()
                    await self._publish()
                    await asyncio.sleep(max(_PACE_S, self._listeners * _PACE_OF_EACH_S))
        finally:
            self.is_over = True
            for waiter in self._waiting:
                if not waiter.done():
                    waiter.set_result(None)

    async def _publish(self) -> None:
        """Make the changes recorded so far available to listeners, and wake the listeners."""
        newest = self._ring.newest
        if self._listeners and (changes := self._ring.since(self._published)):
            await self._encode(changes)
        self._published = newest
        self._batches.clear()
        await self._wake()

    async def _wake(self) -> None:
        """Wake the clients that are waiting for new events of the change feed.

        Only a few are woken in each event loop iteration, so that other work is not delayed.
        """
        waiting = iter(self._waiting)
        self._waiting = {}
        while some := list(islice(waiting, _WOKEN_AT_ONCE)):
            for waiter in some:
                if not waiter.done():
                    waiter.set_result(None)
            await asyncio.sleep(0)

    async def _encode(self, changes: Sequence[RecentChange]) -> None:
        if all(change.event is not None for change in changes):
            return
        async with self._reading:  # later callers reuse the events that earlier ones encoded
            new = [change for change in changes if change.event is None]
            for start in range(0, len(new), _READ_AT_ONCE):
                async with self._replica.reader.snapshot() as snapshot:
                    await encode_changes(snapshot, new[start : start + _READ_AT_ONCE], self._ring)

    async def _watch_status(self) -> None:
        while True:
            status = self._status_now()
            if status == self.status:
                await self._replica.until_role_changes()
            else:
                self.status = status
                await self._wake()

    def _status_now(self) -> FeedStatus:
        replica = self._replica
        is_stale = replica.leader is None or (replica.leader == replica.node_id and not replica.is_leading)
        return FeedStatus(replica.leader, is_stale)

    # --- recording changes ------------------------------------------------------------------------------------------

    def _record_changes(self, outcome: Outcome) -> None:
        """Add the objects that an applied command changed to the buffer."""
        ring = self._ring
        index = outcome.index
        if index > ring.newest.entry + 1:  # log entries were skipped, because a snapshot has replaced the state
            ring.restart(index)
            self._has_changes.set()
        before = ring.newest.number
        for run_id in dict.fromkeys([*outcome.runs, *(run_id for run_id, _ in outcome.deliveries)]):
            ring.add(index, ChangedObject("run", run_id))
        for schedule_id in outcome.schedules:
            ring.add(index, ChangedObject(SCHEDULE_ID, schedule_id))
        for change in outcome.changes:
            if isinstance(change, AgentChanged):
                ring.add(index, ChangedObject("agent", change.info.id))
            elif isinstance(change, AgentRemoved):
                ring.add(index, ChangedObject("agent", change.agent_id), is_gone=True)
        for one in outcome.subjects:
            # As above, a run's key is its id alone. Other objects are identified by their name and project.
            thing = ChangedObject(one.kind, one.name, "" if one.kind == "run" else one.project)
            ring.add(index, thing, project=one.project, is_gone=one.is_gone, is_private=one.is_private)
        ring.pass_entry(index)
        if ring.newest.number > before:
            self._has_changes.set()


def _batch_of(changes: Sequence[RecentChange], end: FeedPosition, audience: Audience) -> FeedBatch:
    """Join the server-sent events of `changes` into one batch for a client, up to a size limit.

    The batch also records where in the change feed the client's next batch starts. That position is `end` if all of
    `changes` were included, and otherwise just after the last included change.
    """
    parts: list[bytes] = []
    size = 0
    for change, following in zip_longest(changes, changes[1:]):
        if not change.event:
            continue
        # A client that reconnects resumes after the log entry in the event's id. If log entry 7 has three changes,
        # their ids are therefore 6, 6 and 7, so that the client misses none of them.
        is_last_of_entry = following is None or following.index > change.index
        complete_index = change.index if is_last_of_entry else change.index - 1
        event = for_visitor(change.event) if audience.is_visitor else change.event
        parts.append(b"id: %d\n%b" % (complete_index, event))
        size += len(change.event)
        if size >= _BATCH_BYTES and following is not None:
            return FeedBatch(b"".join(parts), FeedPosition(number=change.number, entry=complete_index))
    return FeedBatch(b"".join(parts), end)
