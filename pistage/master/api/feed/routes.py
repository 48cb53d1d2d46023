"""The API route that streams cluster changes as server-sent events."""

from __future__ import annotations

from contextlib import suppress

from aiohttp import web

from pistage import wire
from pistage.errors import PistageError
from pistage.master.api.callers import Callers
from pistage.master.api.declaration import EVENTS, By, Route, summary
from pistage.master.api.feed.cluster_feed import Audience, ClusterFeed, FeedStatus
from pistage.master.api.feed.encoding import event_text
from pistage.master.api.feed.recent_changes import FeedPosition
from pistage.master.api.logs.request import last_event
from pistage.master.api.logs.streaming import SlicedResponse
from pistage.master.api.masters import Masters
from pistage.master.consensus.replica import Replica
from pistage.master.state.timestamps import rfc3339
from pistage.master.web.permissions import Permission
from pistage.value import Mutable


class FeedHandlers(Mutable, kw_only=False):
    """The route /api/v1/events, which streams the change feed to one client."""

    replica: Replica
    masters: Masters
    callers: Callers
    feed: ClusterFeed

    @Route(
        "GET",
        "/api/v1/events",
        Permission.VISITOR,
        By.THIS_MASTER,
        query="after",
        ignored="stale min_index",
        answers={200: EVENTS},
    )
    @summary("""Stream changes of the cluster as server-sent events; each id is the Raft log index of the change.
    `run` has a run as in the list of runs. `changed` and `removed` have the kind and the name or id of any other
    object. `status` names the leader and whether this master may be behind. `reset` means that changes were missed:
    read the state again. To resume, send `Last-Event-ID` or ?after=. Any master responds, even without a leader.
    ?project= selects the project. Only cluster administrators get events about agents, masters and queues,
    and anonymous visitors get only runs.""")
    async def events(self, request: web.Request) -> web.StreamResponse:
        feed = self.feed
        audience = Audience(  # `ClientGate` disconnects the listener if it loses any of these rights
            project=self.callers.project_of(request),
            is_visitor=self.callers.is_visitor(request),
            is_operator=self.callers.caller_of(request).is_operator,
        )
        # The position is None if this master cannot resume the client's stream. The client then gets a `reset`.
        position = await self._start_of(request)
        with feed.listening(is_visitor=audience.is_visitor, project=audience.project):
            sender = SlicedResponse(request, "text/event-stream")
            await sender.begin()
            status = feed.status
            await sender.send(self._status(status, position or feed.newest))
            while not feed.is_over:
                batch = None if position is None else await feed.next_batch(position, audience)
                if batch is None:  # the client has missed changes that are no longer buffered
                    position = feed.newest
                    await sender.send(b"id: %d\n%b" % (position.entry, event_text("reset", {})))
                    continue
                position = batch.position
                if batch.events:
                    await sender.send(batch.events)
                has_news = await feed.wait(position, status)
                if not has_news:  # send a heartbeat: clients ignore a line that starts with ":"
                    await sender.send(b": still here\nid: %d\n\n" % position.entry)
                if status != feed.status:
                    status = feed.status
                    await sender.send(self._status(status, position))
            return await sender.end()

    async def _start_of(self, request: web.Request) -> FeedPosition | None:
        """Return where a client's stream starts: at the end of the feed, unless the client asks to resume."""
        last = last_event(request)
        if last is None:
            return self.feed.newest
        index, _byte_offset = last  # only streams of step logs use the offset
        return await self._position_of(index)

    async def _position_of(self, index: int) -> FeedPosition | None:
        """Find the position in the change feed at which a reconnecting client should resume.

        The client has seen all changes up to the Raft log index `index`. Return None if this master cannot supply all
        later changes.
        """
        replica = self.replica
        if index > replica.applied_index:
            with suppress(PistageError):  # without a leader, the index cannot be verified
                await replica.read_barrier()
                if index > replica.applied_index:  # the index is from another cluster, or predates a restore
                    return None
        return self.feed.position_of(index)

    def _status(self, status: FeedStatus, position: FeedPosition) -> bytes:
        """Encode a `status` event. Its `at` is now, or the last contact with a leader if this master is stale."""
        replica = self.replica
        staleness_ms = (replica.leader_contact_s or 0) * 1000 if status.is_stale else 0
        payload = {
            "leader": status.leader,
            "leader_url": self.masters.url_of(status.leader),
            "applied_index": replica.applied_index,
            "at": rfc3339(wire.now_ms() - round(staleness_ms)),
            "is_stale": status.is_stale,
        }
        return b"id: %d\n%b" % (position.entry, event_text("status", payload))
