"""Sends logs to one follower, and tracks how much of each run's logs each master has.

A feed sends the records that its follower lacks, in batches that are read from the files, never from memory. While one
batch is in flight the next one grows, so under load a single fsync on the follower covers many frames.

A "frame" is a chunk of a step's output, and a "record" is its entry in the run's log index. A batch has records, their
log data, and "stubs", which point to the logs of archived attempts. The follower answers each batch with a `Fit`. If
that `is_taken`, its `count` is the follower's new number of records. Otherwise `count` is the record to resend from.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Final, Protocol

from pistage.core import limits
from pistage.core.backoff import BackoffDelay
from pistage.errors import Code, PistageError
from pistage.master.logs.store import OutputStore
from pistage.master.logs.writer import AppendResult
from pistage.value import Frozen, Mutable, field
from pistage.wire import OutputFrame, OutputGap
from pistage.wire.log_replication import Copied, Copy, CopyAnswer, CopyQuestion, Fit, RecordBatch

log = logging.getLogger(__name__)

COPY_BYTES: Final = 4 * limits.MIB
RUNS_AT_ONCE: Final = 64
_ANSWER_S = 15.0  # enough for 4 MiB over a slow link, plus the fsync


class ReplicationTiming(Frozen):
    """Timeouts and intervals of log replication, in seconds."""

    append_timeout_s: float = 5.0  # after this, a frame is rejected; the agent retains it and retries
    check_interval_s: float = 0.25  # between checks of members, overdue frames and postponed feeds
    retry_s: float = 0.3
    stragglers_s: float = 0.3  # extra wait for the remaining masters once enough have responded
    # New logs go at first only to the followers that an acknowledgement needs. After this long without progress, the
    # other followers get them too.
    slow_follower_s: float = 1.0
    backoff_first_s: float = 0.1  # delay before resending a rejected batch; doubles up to `backoff_max_s`
    backoff_max_s: float = 2.0
    sweep_interval_s: float = 60.0  # between comparisons of the newest logs with the same follower
    sweep_check_s: float = 5.0  # between checks for a follower whose comparison is due


class ReplicationTransport(Protocol):
    """Sends log replication requests to other masters."""

    async def ask(self, node_id: str, question: CopyQuestion, timeout_s: float) -> CopyAnswer:
        """Send a request to a master and return its response.

        Raises the PistageError that the master returns, or `unavailable` if it does not respond.
        """


class UnstoredFrame(Frozen, kw_only=False):
    """A chunk of log output from an agent that waits in memory until its run's log is open for writing.

    It is rejected if it is still waiting at `deadline` (monotonic seconds).
    """

    frame: OutputFrame | OutputGap
    answer: asyncio.Future[AppendResult]
    deadline: float


class UnreplicatedFrame(Frozen, kw_only=False):
    """A chunk of log output that is on this master's disk, but cannot be acknowledged until enough other masters have
    it.

    `since` is when it was stored (monotonic seconds).
    """

    appended: AppendResult
    answer: asyncio.Future[AppendResult]
    since: float


class FollowerPosition(Mutable, kw_only=False):
    """A follower's progress in a run's log, as in Raft §5.3.

    `match` is the number of records that it has stored durably, and `next` is the next record to send.
    """

    next: int
    match: int = 0


class ReplicatedRun(Mutable, kw_only=False):
    """The leader's replication state for one run's logs, during one Raft term.

    A new leader prepares each run in two stages. First, the leader collects all log data that previous leaders
    acknowledged, and sets `caught_up`. Then the first write marks the start of this term in the log index, and sets
    `is_open`. From then on, the run's logs are sent to the followers.
    """

    run_id: str
    caught_up: asyncio.Event = field(default_factory=asyncio.Event)
    is_written: bool = False  # a write or a repair was requested, so the run is to be opened once it has caught up
    is_open: bool = False
    is_catching_up: bool = False
    count: int = 0  # records that are durable on this master
    found_count: int = 0  # records on this master when it had caught up
    replicated_count: int = 0  # records that enough masters have
    writing_count: int = 0  # frames being written to disk
    stored_at: float = 0.0  # when the last frame became durable here, monotonic seconds
    replicated_at: float = 0.0  # when `replicated_count` last increased
    unstored: deque[UnstoredFrame] = field(default_factory=deque)
    unreplicated: deque[UnreplicatedFrame] = field(default_factory=deque)
    positions: dict[str, FollowerPosition] = field(default_factory=dict)

    @property
    def is_idle(self) -> bool:
        """Return whether replication has no work in progress for this run: no log chunk is waiting to be stored or
        acknowledged, and none is being fetched from other masters.
        """
        return not (self.unstored or self.unreplicated or self.writing_count or self.is_catching_up)

    def position_of(self, node_id: str) -> FollowerPosition:
        """Return a follower's progress in this run's log.

        Until the follower first responds, it is assumed to have all existing records already.
        """
        return self.positions.setdefault(node_id, FollowerPosition(self.count))

    def acknowledge(self, needed: int, voters: frozenset[str]) -> bool:
        """Acknowledge the log chunks that enough masters have stored.

        Return whether more of the log is replicated than before.

        `needed` is the required number of masters, including this one.
        """
        reached = self._count_on_enough_masters(needed, voters)
        has_progress = reached > self.replicated_count
        if has_progress:
            self.replicated_at = time.monotonic()
        self.replicated_count = max(reached, self.replicated_count)
        while self.unreplicated and self.unreplicated[0].appended.count <= self.replicated_count:
            unreplicated = self.unreplicated.popleft()
            if not unreplicated.answer.done():
                unreplicated.answer.set_result(unreplicated.appended)
        return has_progress

    def _count_on_enough_masters(self, needed: int, voters: frozenset[str]) -> int:
        """Return how many records are on `needed` masters, including this one.

        For example, if 3 masters are needed and the followers have 9, 7 and 2 records, then two of them have 7.
        """
        followers_needed = needed - 1
        if followers_needed <= 0:
            return self.count
        counts = [position.match for node_id, position in self.positions.items() if node_id in voters]
        if len(counts) < followers_needed:
            return 0
        counts.sort(reverse=True)
        return min(self.count, counts[followers_needed - 1])


class FollowerFeed:
    """Sends log records to one follower. Run `serve` while the follower is a member and the Raft term lasts."""

    def __init__(
        self,
        node_id: str,
        term: int,
        store: OutputStore,
        transport: ReplicationTransport,
        *,
        timing: ReplicationTiming,
        on_match: Callable[[ReplicatedRun], None],
    ) -> None:
        self.node_id = node_id
        self.due: dict[str, ReplicatedRun] = {}  # the queue of runs to send, by run id
        self.last_error = ""  # why the follower rejects logs, or "" if it accepts them
        self.compared_at = float("-inf")  # when the newest logs were last compared, in monotonic seconds
        self._term = term
        self._store = store
        self._transport = transport
        self._on_match = on_match
        self._timing = timing
        self._has_due = asyncio.Event()
        self._bad_run_search = _BadRunSearch()

    def offer(self, run: ReplicatedRun) -> None:
        """Queue a run for replication, so that this follower is sent the missing part of the run's log."""
        self.due[run.run_id] = run
        self._has_due.set()

    def forget(self, run_id: str) -> None:
        """Remove a run from the queue of runs whose logs are to be sent to this follower."""
        self.due.pop(run_id, None)

    async def serve(self) -> None:
        """Send the follower the log records that it lacks, for each queued run, until cancelled.

        Failures are retried with backoff.
        """
        backoff = BackoffDelay(self._timing.backoff_first_s, self._timing.backoff_max_s)
        while True:
            await self._has_due.wait()
            self._has_due.clear()
            while self.due:
                try:
                    await self._send()
                except PistageError as refusal:
                    self._on_refusal(refusal)
                    await asyncio.sleep(backoff.take())
                else:
                    backoff.reset()
                    if self.last_error:
                        log.info("master=%s accepts logs again", self.node_id)
                    self.last_error = ""

    def _on_refusal(self, refusal: PistageError) -> None:
        if not self.last_error:
            log.warning("master=%s does not accept logs: %s", self.node_id, refusal)
        self.last_error = str(refusal)
        self.compared_at = float("-inf")  # the follower may miss logs in the meantime, so compare again soon
        if refusal.code is Code.INVALID:
            bad_run_id = self._bad_run_search.note_rejection(self.due)
            if bad_run_id is not None:
                self.forget(bad_run_id)

    def _next_runs(self) -> list[ReplicatedRun]:
        suspect_id = self._bad_run_search.next_suspect(self.due)
        if suspect_id is not None:
            return [self.due[suspect_id]]
        # Runs with frames that await an acknowledgement go first. Other runs fill the rest of the batch.
        live = [run for run in self.due.values() if run.unreplicated][:RUNS_AT_ONCE]
        rest = (run for run in self.due.values() if not run.unreplicated)
        return [*live, *islice(rest, RUNS_AT_ONCE - len(live))]

    async def _send(self) -> None:
        """Send one request with a batch of records for each of the next runs, up to about `COPY_BYTES` in total."""
        sent: list[tuple[ReplicatedRun, RecordBatch]] = []
        left = COPY_BYTES
        for run in self._next_runs():
            position = run.position_of(self.node_id)
            start = position.next
            count = run.count  # the run may grow while it is read
            try:
                batch = await self._store.read_batch(run.run_id, start, count, left)
            except PistageError as damage:
                log.error("run=%s cannot be replicated: %s", run.run_id, damage)
                self.forget(run.run_id)
                continue
            if start < count and not batch.records:  # the run's logs were dropped in the meantime
                self.forget(run.run_id)
                continue
            sent.append((run, batch))
            left -= len(batch.data) + len(batch.records) + sum(len(stub) for _, stub in batch.stubs)
            if left <= 0:
                break
        if not sent:
            return
        question = Copy(self._term, tuple(batch for _, batch in sent))
        answer = await self._transport.ask(self.node_id, question, _ANSWER_S)
        assert isinstance(answer, Copied)
        if len(answer.fits) != len(sent):
            raise PistageError(Code.INVALID, "it did not answer every batch")
        for (run, batch), fit in zip(sent, answer.fits, strict=True):
            self._on_answer(run, batch, fit)

    def _on_answer(self, run: ReplicatedRun, batch: RecordBatch, fit: Fit) -> None:
        """Update the follower's position from its answer to a batch, and requeue the run if it still lacks records.

        If the batch did not match the follower's copy, the next one starts where the follower suggests, and at least
        one record earlier.
        """
        position = run.position_of(self.node_id)
        self.due.pop(run.run_id, None)
        self._bad_run_search.note_answer(run.run_id)
        if fit.is_taken:
            position.match = max(position.match, fit.count)
            position.next = fit.count
        else:
            position.next = max(0, min(fit.count, batch.start - 1))
        if not fit.is_taken or position.next < run.count:
            self.due[run.run_id] = run  # at the end, so that every run gets its turn
        if fit.is_taken:
            self._on_match(run)


def deadline_in(seconds: float) -> float:
    """Return the monotonic time that is `seconds` from now."""
    return time.monotonic() + seconds


class _BadRunSearch:
    """Finds the run for which a follower rejects a request as invalid, so that this run does not stop the others.

    After such a rejection, all queued runs are suspects. They are sent one by one, until one is rejected on its own.
    """

    def __init__(self) -> None:
        self._suspects: set[str] = set()
        self._sent_alone: str | None = None  # the suspect in the last request, or None if that was an ordinary request

    def next_suspect(self, queued_ids: Iterable[str]) -> str | None:
        """Return the id of the run to send alone in the next request, or None if no queued run is a suspect."""
        self._sent_alone = next((run_id for run_id in queued_ids if run_id in self._suspects), None)
        if self._sent_alone is None:
            self._suspects.clear()
        return self._sent_alone

    def note_answer(self, run_id: str) -> None:
        self._suspects.discard(run_id)

    def note_rejection(self, queued_ids: Iterable[str]) -> str | None:
        """Note that the last request was invalid. Return the id of the bad run, or None if it is not known yet."""
        if self._sent_alone is None:
            self._suspects = set(queued_ids)
        else:
            self._suspects.clear()
        return self._sent_alone
