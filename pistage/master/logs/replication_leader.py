"""The leader's side of log replication: stores the output of steps, and acknowledges it once enough masters have it.

A frame is a chunk of a step's output, and a record is its entry in the run's log index. A new leader may lack records
that its predecessor acknowledged, so in each term a run passes through three stages:

1. Survey: the leader asks a quorum of masters how much of the run's log they have (`log_quorum`).
2. Catch-up: it copies what it lacks from the master with the best copy. Clients can now read the log.
3. Open: it stores new frames and sends the log to the followers. A run is opened only if a frame has arrived, or if a
   follower's copy needs repair.

A frame waits in `run.unstored` until its run is open. After its local write, it waits in `run.unreplicated` until
enough masters have it.

Each follower has a `FollowerFeed`, which sends it the runs that are offered to it, and a `FollowerComparison`, which
finds the older logs that need repair.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from functools import partial
from itertools import islice
from typing import Protocol

from pistage import raft
from pistage.background import fail_future
from pistage.core import limits
from pistage.errors import Code, PistageError
from pistage.master.logs.feed_policy import FeedPolicy
from pistage.master.logs.follower_comparison import DifferingCopy, FollowerComparison
from pistage.master.logs.follower_feed import (
    COPY_BYTES,
    FollowerFeed,
    FollowerPosition,
    ReplicatedRun,
    ReplicationTiming,
    ReplicationTransport,
    UnreplicatedFrame,
    UnstoredFrame,
    deadline_in,
)
from pistage.master.logs.inventory import StateInventory
from pistage.master.logs.log_quorum import LogCopies, LogQuorum
from pistage.master.logs.store import OutputStore
from pistage.master.logs.writer import AppendResult
from pistage.wire import OutputFrame, OutputGap
from pistage.wire.log_replication import Extent, Fetch, Fetched, RecordBatch

log = logging.getLogger(__name__)

SURVEYED_AT_ONCE = 128
LISTED_AT_ONCE = 500  # runs in one page of an inventory
_FETCH_S = 15.0  # timeout of a request for records
_FETCHES_AT_ONCE = 4
_UNSTORED_BYTES_MAX = 64 * limits.MIB
_RUNS_MAX = 4096  # with this many runs in memory, idle ones are evicted
_REPAIRS_QUEUED_MAX = 64  # further repairs pause while more runs than this wait to be surveyed or sent
_REPAIR_PAUSE_S = 0.05
#: Returns those of the given runs whose logs have been dropped, according to the state.
FindDroppedRuns = Callable[[Sequence[str]], Awaitable[Collection[str]]]


class ReplicationGroup(Protocol):
    """The cluster information that log replication needs. `Replica` implements it."""

    @property
    def node_id(self) -> str: ...
    @property
    def term(self) -> int: ...
    @property
    def is_leading(self) -> bool: ...
    @property
    def membership(self) -> raft.Membership: ...
    async def until_role_changes(self) -> None:
        """Wait until the role, the term, the leader or the membership changes."""


class ReplicationLeader:
    """Replicates logs during one of this master's terms as leader.

    Run `serve` while the term lasts, then call `close`.

    `inventory` lists this master's logs by looking the runs up in the cluster state. Without it, `store` lists them.
    """

    def __init__(
        self,
        group: ReplicationGroup,
        store: OutputStore,
        transport: ReplicationTransport,
        *,
        replicas: int,
        dropped: FindDroppedRuns,
        timing: ReplicationTiming,
        inventory: StateInventory | None = None,
    ) -> None:
        self.term = group.term
        self._find_dropped = dropped
        self._timing = timing
        self._inventory = inventory
        self._group = group
        self._store = store
        self._transport = transport
        self._quorum = LogQuorum(group, store, transport, term=self.term, replicas=replicas, timing=timing)
        self._runs: dict[str, ReplicatedRun] = {}
        self._to_survey: dict[str, ReplicatedRun] = {}
        self._has_runs_to_survey = asyncio.Event()
        self._has_frames = asyncio.Event()
        self._feed_policy = FeedPolicy(timing.slow_follower_s)
        self._fetch_slots = asyncio.Semaphore(_FETCHES_AT_ONCE)
        self._unstored_bytes = 0
        self._last_error = ""
        self.is_closed = False

    # --- for the sessions and readers ---------------------------------------------------------------------------

    async def append(self, run_id: str, frame: OutputFrame | OutputGap) -> asyncio.Future[AppendResult]:
        """Accept a chunk of log output, and return a future that completes once enough masters have stored the chunk.

        The future raises PistageError if replication fails temporarily.
        """
        run = self._run_of(run_id)
        self._has_frames.set()
        answer: asyncio.Future[AppendResult] = asyncio.get_running_loop().create_future()
        if run.is_open and not run.unstored:
            await self._write(run, frame, answer)
        elif self._unstored_bytes + len(frame.data) > _UNSTORED_BYTES_MAX:
            fail_future(answer, self._unavailable("too many logs are waiting to be stored"))
        else:
            self._unstored_bytes += len(frame.data)
            run.unstored.append(UnstoredFrame(frame, answer, deadline_in(self._timing.append_timeout_s)))
            self._request_survey(run, should_open=True)
        return answer

    async def readable(self, run_id: str) -> int:
        """Return how many records of the run's log index are safe to show to clients.

        Two kinds of records are safe: those from earlier Raft terms, and those replicated in the current term. This
        method first waits until the leader has collected the earlier records from the other masters.
        """
        run = self._run_of(run_id)
        if not run.caught_up.is_set():
            self._request_survey(run)
            try:
                async with asyncio.timeout(self._timing.append_timeout_s):
                    await run.caught_up.wait()
            except TimeoutError:
                raise self._unavailable("this master may lack part of this log") from None
        if self.is_closed:
            raise not_leader_error()
        count_of_earlier_terms = run.found_count  # what this master had when it had caught up
        return max(count_of_earlier_terms, run.replicated_count)

    def drop(self, run_ids: Sequence[str]) -> None:
        """Stop sending the logs of these runs to other masters, because the logs were deleted."""
        for run_id in run_ids:
            self._feed_policy.forget(run_id)
            run = self._runs.get(run_id)
            if run and run.is_idle and run_id not in self._to_survey:
                del self._runs[run_id]

    def close(self) -> None:
        """Stop replicating logs at the end of this leader's Raft term.

        All unacknowledged log chunks are rejected, and waiting log readers are woken.
        """
        self.is_closed = True
        for run in self._runs.values():
            for unstored in run.unstored:
                fail_future(unstored.answer, not_leader_error())
            for unreplicated in run.unreplicated:
                fail_future(unreplicated.answer, not_leader_error())
            run.caught_up.set()
            self._store.signals.wake(run.run_id)
        self._runs.clear()

    async def serve(self) -> None:
        """Run the replication tasks until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._follow_membership())
            tasks.create_task(self._survey_runs())
            tasks.create_task(self._check_frames_periodically())

    # --- frames -------------------------------------------------------------------------------------------------

    async def _write(
        self, run: ReplicatedRun, frame: OutputFrame | OutputGap, answer: asyncio.Future[AppendResult]
    ) -> None:
        """Queue a frame for this master's disk. `_on_written` continues once it is there."""
        run.writing_count += 1
        try:
            local = await self._store.append(run.run_id, frame, term=self.term)
        except PistageError as refusal:
            run.writing_count -= 1
            return fail_future(answer, refusal)
        except BaseException:
            run.writing_count -= 1
            raise
        local.add_done_callback(lambda local: self._on_written(run, local, answer))

    def _on_written(
        self, run: ReplicatedRun, local: asyncio.Future[AppendResult], answer: asyncio.Future[AppendResult]
    ) -> None:
        run.writing_count -= 1
        if local.cancelled():
            answer.cancel()
        elif isinstance(error := local.exception(), PistageError):
            fail_future(answer, error)
        elif self.is_closed:
            fail_future(answer, not_leader_error())
        else:
            appended = local.result()
            run.count = max(run.count, appended.count)
            run.stored_at = time.monotonic()
            run.unreplicated.append(UnreplicatedFrame(appended, answer, run.stored_at))
            self._acknowledge(run)
            followers_needed = self._quorum.copies_needed - 1  # one copy is this master's
            self._feed_policy.offer(run, followers_needed, self._quorum.voters)

    def _acknowledge(self, run: ReplicatedRun) -> None:
        if run.acknowledge(self._quorum.copies_needed, self._quorum.voters - {self._group.node_id}):
            self._store.signals.wake(run.run_id)

    async def _check_frames_periodically(self) -> None:
        """Periodically send the postponed copies, and fail the frames that have waited too long.

        A lone master pauses this while it has no frames.
        """
        while True:
            if not self._quorum.followers and all(run.is_idle for run in self._runs.values()):
                self._has_frames.clear()
                await self._has_frames.wait()
            await asyncio.sleep(self._timing.check_interval_s)
            self._feed_policy.offer_postponed()
            now = time.monotonic()
            for run in list(self._runs.values()):
                self._expire_frames_of(run, now)

    def _expire_frames_of(self, run: ReplicatedRun, now: float) -> None:
        while run.unreplicated and run.unreplicated[0].since + self._timing.append_timeout_s < now:
            fail_future(run.unreplicated.popleft().answer, self._unavailable("logs cannot be replicated now"))
        if run.is_open:  # `_write_unstored` is writing its unstored frames
            return
        while run.unstored and run.unstored[0].deadline < now:
            unstored = run.unstored.popleft()
            self._unstored_bytes -= len(unstored.frame.data)
            fail_future(unstored.answer, self._unavailable("logs cannot be replicated now"))

    def _unavailable(self, what: str) -> PistageError:
        feeds = self._feed_policy.feeds.values()
        feed_errors = [f"{feed.node_id}: {feed.last_error}" for feed in feeds if feed.last_error]
        reasons = "; ".join(feed_errors) or self._last_error or "they are slow"
        return PistageError(
            Code.UNAVAILABLE, f"{what}: {self._quorum.copies_needed} masters must store the log; {reasons}"[:1000]
        )

    # --- members ------------------------------------------------------------------------------------------------

    async def _follow_membership(self) -> None:
        """Keep one feed running for each other master, as masters join and leave."""
        async with asyncio.TaskGroup() as group:
            tasks: dict[str, asyncio.Task[None]] = {}
            voters = self._quorum.voters
            while True:
                others = self._quorum.followers
                departed = [node_id for node_id in tasks if node_id not in others]
                for node_id in departed:
                    tasks.pop(node_id).cancel()
                    del self._feed_policy.feeds[node_id]
                joined = [node_id for node_id in others if node_id not in tasks]
                for node_id in joined:
                    feed = FollowerFeed(
                        node_id,
                        self.term,
                        self._store,
                        self._transport,
                        timing=self._timing,
                        on_match=self._acknowledge,
                    )
                    self._feed_policy.feeds[node_id] = feed
                    tasks[node_id] = group.create_task(self._serve_follower(feed))
                    for run in self._runs.values():
                        if run.is_open:
                            feed.offer(run)
                previous_voters = voters
                voters = self._quorum.voters
                if voters != previous_voters:  # waiting frames may have enough copies now
                    for run in self._runs.values():
                        self._acknowledge(run)
                await self._pause(self._timing.check_interval_s)

    async def _pause(self, seconds: float) -> None:
        """Wait between two rounds of background replication work, normally for `seconds`.

        With no other masters there is nothing to replicate, so this waits for a role or membership change instead.
        """
        if self._quorum.followers:
            await asyncio.sleep(seconds)
        else:
            await self._group.until_role_changes()

    # --- catching up with a run ---------------------------------------------------------------------------------

    def _run_of(self, run_id: str) -> ReplicatedRun:
        if self.is_closed:
            raise not_leader_error()
        run = self._runs.get(run_id)
        if run is None:
            if len(self._runs) >= _RUNS_MAX:
                self._evict_idle_runs()
            run = self._runs[run_id] = ReplicatedRun(run_id)
        return run

    def _evict_idle_runs(self) -> None:
        """Free memory by discarding the replication state of some runs that have no logs in transit.

        A follower may still lack logs of these runs. A later comparison with that follower detects the difference.
        """
        idle = [run_id for run_id, run in self._runs.items() if run.is_idle and run_id not in self._to_survey]
        for run_id in idle[: _RUNS_MAX // 4]:
            del self._runs[run_id]
            self._feed_policy.forget(run_id)

    def _request_survey(self, run: ReplicatedRun, *, should_open: bool = False) -> None:
        """Queue a run for its survey and catch-up. With `should_open`, the run is opened afterwards."""
        run.is_written |= should_open
        if not run.is_catching_up:
            self._to_survey[run.run_id] = run
            self._has_runs_to_survey.set()

    async def _survey_runs(self) -> None:
        """Survey the requested runs in batches, which shrink if large runs or slow disks exceed the timeout."""
        size = SURVEYED_AT_ONCE
        async with asyncio.TaskGroup() as group:
            while True:
                await self._has_runs_to_survey.wait()
                self._has_runs_to_survey.clear()
                while batch := list(islice(self._to_survey.values(), size)):
                    try:
                        copies_by_run = await self._quorum.survey([run.run_id for run in batch])
                    except PistageError as refusal:
                        self._last_error = str(refusal)
                        size = max(1, len(batch) // 2)
                        await asyncio.sleep(self._timing.retry_s)
                        continue
                    size = min(SURVEYED_AT_ONCE, size + 1)
                    for run in batch:
                        del self._to_survey[run.run_id]
                        run.is_catching_up = True
                        group.create_task(self._catch_up(run, copies_by_run[run.run_id]))

    async def _catch_up(self, run: ReplicatedRun, copies: LogCopies) -> None:
        """Copy the best log of a surveyed run, and open the run if that was requested. On failure, survey it again."""
        ours = copies.ours
        try:
            if (source := copies.master_with_better_copy()) is not None:
                async with self._fetch_slots:
                    ours = await self._fetch_missing(run.run_id, source, copies.theirs[source], ours.count)
            is_opening = run.is_written  # read once, because a write may be requested during the next await
            if is_opening and self._quorum.followers:
                # If the log has records of earlier terms, this appends an empty record of this term. Copies are ranked
                # by their last term, so this one then outranks any copy that an earlier leader left on another master.
                ours = await self._store.begin_term(run.run_id, self.term)
        except PistageError as refusal:
            self._last_error = str(refusal)
            await asyncio.sleep(self._timing.retry_s)
            run.is_catching_up = False
            self._request_survey(run)
            return
        run.is_catching_up = False
        run.count = run.found_count = ours.count
        run.caught_up.set()
        if is_opening:
            await self._open(run, ours, copies.theirs)
        elif run.is_written:  # a write was requested too late for this catch-up to open the run
            self._request_survey(run)

    async def _open(self, run: ReplicatedRun, ours: Extent, theirs: Mapping[str, Extent]) -> None:
        """Start to send a run's log to the followers, from where each copy ends, and write the frames that waited."""
        run.positions = {
            node_id: FollowerPosition(next=min(extent.count, ours.count)) for node_id, extent in theirs.items()
        }
        run.is_open = True
        self._acknowledge(run)
        self._feed_policy.offer_all(run)
        await self._write_unstored(run)

    async def _write_unstored(self, run: ReplicatedRun) -> None:
        while run.unstored:
            unstored = run.unstored[0]  # removed only once it is queued, so that later frames queue behind it
            await self._write(run, unstored.frame, unstored.answer)
            run.unstored.popleft()
            self._unstored_bytes -= len(unstored.frame.data)

    async def _fetch_missing(self, run_id: str, node_id: str, target: Extent, start: int) -> Extent:
        """Copy a run's missing or diverging records from the master that has the most up-to-date log."""
        log.info("run=%s term=%d copying missing logs from master=%s", run_id, self.term, node_id)
        while True:
            # `before` is this master's record just before `start`, and an empty batch is read only to get it. The other
            # master compares it with its own, to check that the logs agree up to `start`.
            before = (await self._store.read_batch(run_id, start, start, COPY_BYTES)).before
            answer = await self._transport.ask(node_id, Fetch(self.term, run_id, start, before), _FETCH_S)
            assert isinstance(answer, Fetched)
            if not answer.fit.is_taken:  # the logs differ before `start`, so try again from an earlier record
                suggested_start = answer.fit.count
                start = max(0, min(suggested_start, start - 1))  # go back by at least one record
                continue
            if not answer.records:
                break
            # `stubs` are pointers to logs that are only in the archive.
            batch = RecordBatch(run_id, start, before, answer.records, answer.data, answer.stubs)
            (fit,) = await self._store.extend(self.term, (batch,))
            start = fit.count  # the new length of this master's copy, or the record from which to try again
        (ours,) = await self._store.survey(self.term, (run_id,))
        if ours.rank < target.rank:
            raise PistageError(Code.UNAVAILABLE, f"master {node_id} has less of this log than it reported")
        return ours

    # --- repairing older logs -----------------------------------------------------------------------------------

    async def _serve_follower(self, feed: FollowerFeed) -> None:
        """Send new logs to a follower, and periodically compare the older logs and repair any differences."""
        comparison = FollowerComparison(
            feed=feed,
            term=self.term,
            store=self._store,
            inventory=self._inventory,
            transport=self._transport,
            timing=self._timing,
            runs=self._runs,
            page_runs_max=LISTED_AT_ONCE,
            find_dropped=self._find_dropped,
            repair=partial(self._start_repair, feed),
        )
        await comparison.serve_with_feed()

    async def _start_repair(self, feed: FollowerFeed, copy: DifferingCopy) -> None:
        """Start to repair a follower's copy of a run's log. First wait while too many runs are queued."""
        while len(self._to_survey) + len(feed.due) > _REPAIRS_QUEUED_MAX:
            if feed.last_error:
                raise PistageError(Code.UNAVAILABLE, feed.last_error)
            await asyncio.sleep(_REPAIR_PAUSE_S)
        run = self._run_of(copy.run_id)
        position = run.position_of(feed.node_id)
        if not run.is_open:  # only an open run is sent to the followers
            self._request_survey(run, should_open=True)
            return
        if copy.has_lost_records:
            log.warning("run=%s master=%s has lost logs: sending them again", copy.run_id, feed.node_id)
            position.match = position.next = copy.count
        if position.match < run.count:
            feed.offer(run)


def not_leader_error() -> PistageError:
    """Return the error for a master that is not, or not yet, the leader."""
    return PistageError(
        Code.UNAVAILABLE, "this master is not the leader", hint="the upload continues with the next leader"
    )
