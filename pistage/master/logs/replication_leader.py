"""The leader's side of log replication: catches up with a quorum, then acknowledges frames once they are replicated.

With n voters and r replicas of each record, any n - r + 1 voters include at least one that has any given acknowledged
record. For example, with 3 voters and 2 replicas, any 2 voters do. The leader therefore queries that many voters. Each
first promises to reject earlier leaders. Their copies of a log are ranked by the term of the last record, and then by
length. The copy with the highest rank contains everything that was acknowledged. (Raft §5.4.1 elects the candidate with
such a log. Here the leader is already chosen, so it copies what it lacks.)

A "frame" is a chunk of a step's output, and a "record" is its entry in the run's log index. An `Extent` tells how much
of a run's log one master has. In each term, a run passes through these stages:

1. Survey: the leader asks the voters for their extents, as described above.
2. Catch-up: it copies what it lacks. Clients can now read the log.
3. Open: it stores new frames and sends the log to the followers. This happens only if `run.is_written` requests it,
   because a frame has arrived or a follower's copy needs repair.

A frame is "unstored" while it waits for stage 3, and "unreplicated" from its local write until enough masters have it.

A "feed" sends logs to one follower. To "offer" it a run adds the run to its send queue, `feed.due`. `FeedPolicy` offers
new frames first to as few followers as an acknowledgement needs, and postpones the others. As in Raft §5.3, a
follower's position has `match`, the number of records that it has stored, and `next`, the next record to send.

Older logs are repaired by a periodic comparison with each follower, also called a "sweep". It compares "inventories",
which are pages of extents, newest run first. A `LogScan` chooses the pages.

A `fit` tells whether a batch of records continues a master's copy of a log. If it does (`is_taken`), `count` is the
copy's new length. Otherwise `count` is the record from which to try again.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from functools import partial
from itertools import islice
from typing import Protocol
from urllib.parse import quote

from pistage import raft
from pistage.background import fail_future
from pistage.core import limits
from pistage.errors import Code, PistageError
from pistage.master.logs.feed_policy import FeedPolicy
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
from pistage.master.logs.inventory import StateInventory, differing_runs
from pistage.master.logs.scans import LogScan, is_backlog
from pistage.master.logs.store import OutputStore
from pistage.master.logs.writer import AppendResult
from pistage.wire import OutputFrame, OutputGap
from pistage.wire.log_replication import (
    CopyAnswer,
    CopyQuestion,
    Extent,
    Extents,
    Fetch,
    Fetched,
    Inventory,
    RecordBatch,
    Survey,
)

log = logging.getLogger(__name__)

SURVEYED_AT_ONCE = 128
LISTED_AT_ONCE = 500  # runs in one page of an inventory
_ASK_S = 2.0  # timeout of a survey
_FETCH_S = 15.0  # timeout of a request for records or for an inventory
_FETCHES_AT_ONCE = 4
_UNSTORED_BYTES_MAX = 64 * limits.MIB
_RUNS_MAX = 4096  # with this many runs in memory, idle ones are evicted
_SWEEP_PAUSE_S = 0.05
_SWEPT_AT_ONCE = 64  # the periodic comparison with a follower pauses while more runs than this await their repair
_NEVER = float("-inf")  # a follower's `compared_at` if it was never compared, or has been unreachable since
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
        self._dropped = dropped
        self._timing = timing
        self._inventory = inventory
        self._group = group
        self._store = store
        self._transport = transport
        self._replicas = replicas
        self._runs: dict[str, ReplicatedRun] = {}
        self._to_survey: dict[str, ReplicatedRun] = {}
        self._has_requests = asyncio.Event()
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
            self._request_survey(run, is_written=True)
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
            tasks.create_task(self._expire_frames())

    # --- frames -------------------------------------------------------------------------------------------------

    @property
    def _voters(self) -> frozenset[str]:
        return frozenset(self._group.membership.voters)

    @property
    def _copies_needed(self) -> int:
        """Return how many masters, including this one, must store a frame before it is acknowledged."""
        return min(self._replicas, len(self._group.membership.voters))

    @property
    def _others(self) -> list[str]:
        return [node_id for node_id in self._group.membership.members if node_id != self._group.node_id]

    async def _write(
        self, run: ReplicatedRun, frame: OutputFrame | OutputGap, answer: asyncio.Future[AppendResult]
    ) -> None:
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
            self._feed_policy.offer(run, self._copies_needed - 1, self._voters)  # one copy is this master's

    def _acknowledge(self, run: ReplicatedRun) -> None:
        if run.acknowledge(self._copies_needed, self._voters - {self._group.node_id}):
            self._store.signals.wake(run.run_id)

    async def _expire_frames(self) -> None:
        """Periodically send the postponed copies, and fail the frames that have waited too long.

        A lone master pauses this while it has no frames.
        """
        while True:
            if not self._others and all(run.is_idle for run in self._runs.values()):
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
        known = [f"{feed.node_id}: {feed.last_error}" for feed in self._feed_policy.feeds.values() if feed.last_error]
        reasons = "; ".join(known) or self._last_error or "they are slow"
        return PistageError(
            Code.UNAVAILABLE, f"{what}: {self._copies_needed} masters must store the log; {reasons}"[:1000]
        )

    # --- members ------------------------------------------------------------------------------------------------

    async def _follow_membership(self) -> None:
        """Keep one feed running for each other master, as masters join and leave."""
        async with asyncio.TaskGroup() as group:
            tasks: dict[str, asyncio.Task[None]] = {}
            voters = self._voters
            while True:
                others = self._others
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
                voters = self._voters
                if voters != previous_voters:  # waiting frames may have enough copies now
                    for run in self._runs.values():
                        self._acknowledge(run)
                await self._pause(self._timing.check_interval_s)

    async def _pause(self, seconds: float) -> None:
        """Wait between two rounds of background replication work, normally for `seconds`.

        With no other masters there is nothing to replicate, so this waits for a role or membership change instead.
        """
        if self._others:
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

    def _request_survey(self, run: ReplicatedRun, *, is_written: bool = False) -> None:
        run.is_written |= is_written
        if not run.is_catching_up:
            self._to_survey[run.run_id] = run
            self._has_requests.set()

    async def _survey_runs(self) -> None:
        """Survey the requested runs in batches, which shrink if large runs or slow disks exceed the timeout."""
        size = SURVEYED_AT_ONCE
        async with asyncio.TaskGroup() as group:
            while True:
                await self._has_requests.wait()
                self._has_requests.clear()
                while batch := list(islice(self._to_survey.values(), size)):
                    try:
                        ours, theirs = await self._survey([run.run_id for run in batch])
                    except PistageError as refusal:
                        self._last_error = str(refusal)
                        size = max(1, len(batch) // 2)
                        await asyncio.sleep(self._timing.retry_s)
                        continue
                    size = min(SURVEYED_AT_ONCE, size + 1)
                    for run in batch:
                        del self._to_survey[run.run_id]
                        run.is_catching_up = True
                        known = {node_id: found[run.run_id] for node_id, found in theirs.items()}
                        group.create_task(self._catch_up(run, ours[run.run_id], known))

    async def _survey(self, run_ids: Sequence[str]) -> tuple[_ExtentsByRun, Mapping[str, _ExtentsByRun]]:
        """Find out how much of each run's log every master has.

        Return this master's results, and those of the other masters by node id.

        Raises PistageError if too few other masters respond.
        """
        ours = {extent.run_id: extent for extent in await self._store.survey(self.term, run_ids)}
        answers_needed = len(self._voters) - self._copies_needed + 1  # n - r + 1; see the module's docstring
        if self._group.node_id in self._voters:
            answers_needed -= 1  # this master has already answered
        answers = await self._ask_all(Survey(self.term, tuple(run_ids)), answers_needed)
        theirs = {}
        for node_id, answer in answers.items():
            found = {extent.run_id: extent for extent in answer.extents} if isinstance(answer, Extents) else {}
            if found.keys() == ours.keys():
                theirs[node_id] = found
        if len(self._voters & theirs.keys()) < answers_needed:
            message = f"{answers_needed} other masters must report how much of this log they have"
            raise PistageError(Code.UNAVAILABLE, message)
        return ours, theirs

    async def _ask_all(self, question: CopyQuestion, needed: int) -> dict[str, CopyAnswer]:
        """Send a log replication request to all other masters, and return their responses by node id.

        Once `needed` voting masters have responded, wait only briefly for the rest.
        """
        answers: dict[str, CopyAnswer] = {}

        async def ask(node_id: str) -> None:
            with contextlib.suppress(PistageError):
                answers[node_id] = await self._transport.ask(node_id, question, _ASK_S)

        async with asyncio.TaskGroup() as group:
            pending = {group.create_task(ask(node_id)) for node_id in self._others}
            until = deadline_in(_ASK_S)
            while pending and (left_s := until - time.monotonic()) > 0:
                _, pending = await asyncio.wait(pending, timeout=left_s, return_when=asyncio.FIRST_COMPLETED)
                if len(self._voters & answers.keys()) >= needed:
                    until = min(until, deadline_in(self._timing.stragglers_s))
            for task in pending:
                task.cancel()
        return answers

    async def _catch_up(self, run: ReplicatedRun, ours: Extent, theirs: Mapping[str, Extent]) -> None:
        """Copy the best log of a surveyed run, and open the run if it is to be written. On failure, survey it again."""
        try:
            best = max(theirs, key=lambda node_id: theirs[node_id].rank, default=None)
            if best is not None and theirs[best].rank > ours.rank:
                async with self._fetch_slots:
                    ours = await self._fetch_missing(run.run_id, best, theirs[best], ours.count)
            is_opening = run.is_written  # read once, because a write may be requested during the next await
            if is_opening and self._others:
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
            await self._open(run, ours, theirs)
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
            start = fit.count
        (ours,) = await self._store.survey(self.term, (run_id,))
        if ours.rank < target.rank:
            raise PistageError(Code.UNAVAILABLE, f"master {node_id} has less of this log than it reported")
        return ours

    # --- anti-entropy -------------------------------------------------------------------------------------------

    async def _serve_follower(self, feed: FollowerFeed) -> None:
        """Send new logs to a follower, and periodically compare the older logs and repair any differences."""
        name = f"logs-of-{quote(feed.node_id, safe='')}"
        # Repairs go from new runs to old ones, so an interrupted repair leaves the oldest runs undone. The scan
        # therefore also checks those once.
        find_oldest_page = self._inventory.after_oldest if self._inventory else None
        scan = LogScan(self._store.directory, name, partial(self._compare_with, feed), oldest=find_oldest_page)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(feed.serve())
            tasks.create_task(scan.check_all())
            while True:
                if time.monotonic() - feed.compared_at > self._timing.sweep_interval_s:
                    try:
                        await scan.check_recent()
                    except PistageError:  # the follower may return with fewer logs
                        feed.compared_at = _NEVER  # so the next round tries again
                    else:
                        feed.compared_at = time.monotonic()
                await asyncio.sleep(self._timing.sweep_check_s)

    async def _compare_with(self, feed: FollowerFeed, before: str, limit: int) -> tuple[str, bool]:
        """Compare one page of logs with a follower, and start to repair the differences. This is a `ScanStep`.

        The page has up to `limit` runs that are older than the run `before`, or the newest runs if that is "". Return
        the next page's `before`, or "" after the last page, and whether the next page probably differs too.
        """
        limit = min(limit, LISTED_AT_ONCE)
        # For each run that is open in this term, the number of records that the follower has acknowledged.
        acknowledged = {run.run_id: run.position_of(feed.node_id).match for run in self._runs.values() if run.is_open}
        answer = await self._transport.ask(feed.node_id, Inventory(self.term, before, limit), _FETCH_S)
        assert isinstance(answer, Extents)
        ours = await (self._inventory or self._store).inventory(before, limit)
        differing, next_before = differing_runs(ours, answer.extents, limit)
        # Skip runs whose logs were dropped. One master may have deleted them already, and they must not be copied
        # back from the other.
        dropped = await self._dropped(list(differing)) if differing else ()
        differing = {run_id: count for run_id, count in differing.items() if run_id not in dropped}
        for run_id, followers_count in differing.items():
            has_lost = followers_count < acknowledged.get(run_id, 0)
            await self._resync(run_id, feed, followers_count, has_lost=has_lost)
        # Run ids sort by age, so the ids below `next_before` belong to the next page.
        with_logs = {one.run_id for one in (*ours, *answer.extents) if one.count and one.run_id >= next_before}
        return next_before, _next_page_may_differ(feed, with_logs, differing=set(differing), opened=set(acknowledged))

    async def _resync(self, run_id: str, feed: FollowerFeed, count: int, *, has_lost: bool) -> None:
        """Start to repair a follower's copy of a run, which has `count` records. Wait while too many are pending."""
        while len(self._to_survey) + len(feed.due) > _SWEPT_AT_ONCE:
            if feed.last_error:
                raise PistageError(Code.UNAVAILABLE, feed.last_error)
            await asyncio.sleep(_SWEEP_PAUSE_S)
        run = self._run_of(run_id)
        position = run.position_of(feed.node_id)
        if has_lost and run.is_open:  # the follower has less than it acknowledged: its disk was replaced or damaged
            log.warning("run=%s master=%s has lost logs: sending them again", run_id, feed.node_id)
            position.match = position.next = count
        if not run.is_open:  # only an open run is sent to the followers, so have it opened
            self._request_survey(run, is_written=True)
        elif position.match < run.count:
            feed.offer(run)


_ExtentsByRun = Mapping[str, Extent]


def not_leader_error() -> PistageError:
    """Return the error for a master that is not, or not yet, the leader."""
    return PistageError(
        Code.UNAVAILABLE, "this master is not the leader", hint="the upload continues with the next leader"
    )


def _next_page_may_differ(feed: FollowerFeed, with_logs: set[str], *, differing: set[str], opened: set[str]) -> bool:
    """Guess from one page of a comparison whether the follower lacks older logs too.

    `with_logs` has the ids of the page's runs that have logs, and `differing` those whose copies differ. The runs in
    `opened` are being sent anyway, so they say little about older logs. They count only if the page has no other runs.
    """
    if not with_logs:
        return False
    unopened = with_logs - opened
    if unopened:
        return is_backlog(len(unopened & differing), len(unopened))
    was_away = feed.compared_at == _NEVER
    return was_away or is_backlog(len(differing), len(with_logs))
