"""The leader's loops for one repository. `Watch` polls it, and `_Reporter` posts its commit statuses and comments.

A poll reads the repository's refs into this master's copy of it (the mirror), and starts runs for those that have
moved. A webhook delivery, a request or a timer triggers it. Only one poll runs at a time, and it serves all deliveries
and requests that arrived before it began.

A delivery must not wait for a slow provider API. While a delivery waits or is being served, each API request of the
poll therefore has a time limit, the "patience". A poll that exceeds it is "cut short": pushes get their runs, and the
next poll follows at once to do the rest.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
import time
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Iterable
from contextlib import AsyncExitStack, suppress
from enum import IntEnum, auto
from typing import Any, Final, NamedTuple

from pistage.background import fail_future, running, wait_at_most
from pistage.core import limits
from pistage.core.commands import NoteRepository, versions
from pistage.core.machine.repositories.rows import StoredRepository
from pistage.core.repositories.hook_states import poll_interval_s
from pistage.errors import Code, PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.repositories.commit_reader import CommitReader
from pistage.master.repositories.forges.interface import RateLimitedError
from pistage.master.repositories.forges.request_queue import Requester, RequestPriority
from pistage.master.repositories.hook_tracker import HookTracker
from pistage.master.repositories.polling import RepositoryPoller
from pistage.master.repositories.retries import RetryProbes, problem_of, retry_delay_s
from pistage.master.repositories.status_poster import StatusPoster
from pistage.value import Frozen, field

log = logging.getLogger(__name__)
#: A callback that reads from a mirror. The mirror is locked during the call, so no poll changes it.
type Read[T] = Callable[[CommitReader], Awaitable[T]]

_LOOKS_AT_ONCE: Final = 8
_WITHOUT_POLL_S: Final = 300.0  # fallback poll interval, because a webhook delivery may be lost
# A provider may deliver a webhook before its API or its replicas have the change, so poll again after this delay.
_AFTER_DELIVERY_S: Final = 5.0
_URGENT_RETRIES: Final = 3  # further retries of a failed poll count as periodic polls
_PATIENCE_S = 1.0  # how long a push waits for a response of the API, unless the API is usually slower
_DOUBLED_PATIENCE_MAX_S: Final = 8.0
_COMMENT_PAUSE_S = 1.0  # after each update of the comments, so that changes are coalesced
_UNTIL_NOTED_S: Final = 0.2  # time for `note_change` to deliver new settings before a poll is repeated
_RECENT_S: Final = 10.0  # how long read-only requests reuse a poll's result or error
#: How long a schedule waits for a poll of its repository.
REFRESH_S: Final = 3.0
_NO_BACKOFF: Final = 0.0  # as the end of a backoff: a time that has always passed
_UNMOVED: Final = "no branch, tag or pull request has changed since the last poll"


class _Urgency(IntEnum):
    """Why a repository is polled, most urgent first."""

    DELIVERY = auto()
    REQUEST = auto()  # of a user or a schedule, or the poll that follows up on a delivery
    PERIODIC = auto()


class ServerSlots(Frozen, kw_only=False):
    """Limits on concurrent polls of one Git server, so that a slow server does not block others.

    Each urgency has its own slots, so that no poll waits behind less urgent ones.
    """

    by_urgency: defaultdict[_Urgency, asyncio.Semaphore] = field(
        default_factory=lambda: defaultdict(lambda: asyncio.Semaphore(_LOOKS_AT_ONCE))
    )


class _Delivery(NamedTuple):
    """A webhook delivery that waits for a poll."""

    cause: str  # a phrase for the repository's event log
    sender: str


class _RecentPoll(NamedTuple):
    """The result of the last poll, which read-only requests reuse."""

    expires_at_s: float  # monotonic
    result: CommitReader | PistageError


class _PollOutcome(NamedTuple):
    """Why a poll ran, and how it ended."""

    cause: str
    urgency: _Urgency
    problem: PistageError | None


class Watch:
    """Polls one repository and posts its commit statuses and pull request comments.

    Run `serve` while this master is the leader and the repository exists.

    `by_run` is a shared mapping from run id to `Watch`. This object adds itself to it for each of its runs whose commit
    status or comment may still change.
    """

    def __init__(
        self,
        repository: StoredRepository,
        replica: Replica,
        looker: RepositoryPoller,
        poster: StatusPoster,
        *,
        slots: ServerSlots,
        by_run: dict[str, Watch],
    ) -> None:
        self._repository = repository
        self._replica = replica
        self._poller = looker
        self._slots = slots
        self._reporter = _Reporter(self, lambda: self._repository, poster, by_run)
        self._hook = HookTracker(replica)  # decides whether the webhook works
        self._has_stopped = False  # `serve` has ended

        # What waits for the next poll.
        self._deliveries: deque[_Delivery] = deque(maxlen=limits.REPOSITORY_EVENTS_KEPT)
        self._pending_reads: dict[asyncio.Future[Any], Read[Any]] = {}  # the callback for each future of `ask`
        self._next_urgency = _Urgency.PERIODIC
        self._poll_requested = asyncio.Event()
        self._next_poll_done = asyncio.Event()
        self._turn_wait: asyncio.Timeout | None = None  # set during `_await_turn`

        # The running or latest poll.
        self._requester = Requester()  # gives the poll's API requests their priority and their time limit
        self._patience_s = _PATIENCE_S
        self._was_poll_slow = False  # it took longer than `REFRESH_S`
        self._recent_poll: _RecentPoll | None = None

        # The calls of `read` that are in progress.
        self._reader_count = 0
        self._viewer_lock = asyncio.Lock()

    def wake(self, cause: str, sender: str) -> None:
        """Trigger a poll because of a webhook delivery."""
        self._deliveries.append(_Delivery(cause, sender))
        self._hook.note_delivery()
        # A poll may be running. The delivery's poll has to wait for it, so limit how long its API requests may take.
        self._requester.hurry(self._patience_s)
        self._request_poll(_Urgency.DELIVERY)

    def ask(self, read: Read[Any] = CommitReader.read_default_branch) -> asyncio.Future[Any]:
        """Request an immediate poll of the repository, and return a future for data from its current commits.

        After the poll, the callback `read` is called to get that data. By default, it reads the latest commit of the
        default branch.
        """
        if self._has_stopped:
            raise watch_is_gone()
        answer: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self._pending_reads[answer] = read
        self._request_poll(_Urgency.REQUEST)
        return answer

    async def read[T](self, read: Read[T], *, is_viewer: bool) -> T:
        """Poll the repository, then return the data that the callback `read` gets from its current commits.

        Set `is_viewer` for a request that only displays data. Such requests are served one at a time, and reuse a
        recent poll instead of starting another.

        Raises PistageError `unavailable` if too many callers are waiting.
        """
        if self._reader_count >= limits.REPOSITORY_READERS_MAX:
            message = f"{self._reader_count} requests are already waiting to read {self._repository.name}"
            raise PistageError(Code.UNAVAILABLE, message, hint="try again")
        self._reader_count += 1
        try:
            return await (self._view(read) if is_viewer else self.ask(read))
        finally:
            self._reader_count -= 1

    async def refresh(self) -> None:
        """Request an immediate poll, and wait until its results are recorded. Unlike `ask`, this returns no data.

        The wait is skipped if the previous poll was slow.
        """
        self._request_poll(_Urgency.REQUEST)
        if not self._was_poll_slow:
            await self._next_poll_done.wait()

    def note_change(self, repository: StoredRepository) -> None:
        """Take over the repository's updated record after its settings, refs or runs have changed.

        This triggers an update of its commit statuses. If the settings have changed, it also triggers a poll.
        """
        have_settings_changed = repository.fence != self._repository.fence  # `fence` is the version of the settings
        if have_settings_changed:
            self._reporter.end_backoff()
            self._request_poll(_Urgency.REQUEST)
        elif poll_interval_s(repository.settings) and not poll_interval_s(self._repository.settings):
            self._request_poll(_Urgency.PERIODIC)  # its webhook is no longer relied on, so polling starts
        self._repository = repository
        self.note_progress()

    def note_forge(self, project: str, name: str) -> None:
        """Retry whatever has failed if this is the repository's Git provider, which may have new credentials."""
        if (project, name) == (self._repository.project, self._repository.settings.forge):
            self._reporter.end_backoff()
            self.note_progress()
            if self._repository.problem:
                self._request_poll(_Urgency.REQUEST)

    def note_progress(self) -> None:
        """Trigger an update of commit statuses and comments, because one of the repository's runs has changed."""
        self._reporter.wake()

    async def serve(self) -> None:
        """Poll the repository and post its commit statuses, until cancelled."""
        try:
            async with running(self._reporter.keep_posting_statuses(), self._reporter.keep_posting_comments()):
                # After a restore, the webhook counts as unconfirmed, because its secret may have changed.
                await problem_of(self._hook.doubt_if_restored(self._repository))
                await self._poll_when_due()
        finally:
            self._has_stopped = True
            self._recent_poll = None
            _fail(self._pending_reads, watch_is_gone())
            self._reporter.unfollow_runs()

    async def _view[T](self, read: Read[T]) -> T:
        """Serve a read-only request from the recent poll if that has not expired, or else from a new poll."""
        async with self._viewer_lock:  # so that a push waits for at most one read-only request
            async with self._poller.mirror_lock(self._repository):
                recent = self._recent_poll
                if recent is not None and time.monotonic() < recent.expires_at_s:
                    result = recent.result
                    if isinstance(result, PistageError):
                        raise PistageError(result.code, result.message, hint=result.hint)
                    return await read(result)
            answer: T = await self.ask(read)
            return answer

    def _request_poll(self, urgency: _Urgency) -> None:
        is_more_urgent = urgency < self._next_urgency
        if is_more_urgent:
            self._next_urgency = urgency
            if self._turn_wait is not None and not self._turn_wait.expired():
                # A deadline in the past interrupts `_await_turn`, which then queues again with the new urgency.
                self._turn_wait.reschedule(0)
        self._poll_requested.set()

    async def _poll_when_due(self) -> None:
        """Poll, then wait until the next poll is due or requested, and repeat until cancelled.

        A poll that was cut short is repeated at once. It leaves `failures` and `needs_follow_up` to the next poll that
        runs to its end.
        """
        cause = "catching up"
        failures = 0  # failed polls in a row
        cut_at_s: float | None = None  # the monotonic time at which the previous poll was cut short, if it was
        needs_follow_up = False  # a delivery still needs its follow-up poll; see `_AFTER_DELIVERY_S`
        while True:
            cause, urgency, problem = await self._poll_in_turn(cause)
            needs_follow_up |= urgency is _Urgency.DELIVERY
            if self._requester.is_cut_short:
                if cut_at_s is not None:
                    self._extend_patience(previous_cut_at_s=cut_at_s)
                cut_at_s = time.monotonic()
                self._request_poll(_Urgency.REQUEST)
                continue
            # The poll has run to its end, with or without a problem.
            cut_at_s = None
            failures = 0 if problem is None else failures + 1
            self._prepare_next_poll(urgency, failures, needs_follow_up=needs_follow_up)
            cause = self._cause_without_delivery()
            wait_s = self._delay_s(failures, problem, needs_follow_up=needs_follow_up)
            needs_follow_up = False
            await wait_at_most(self._poll_requested, wait_s)

    async def _poll_in_turn(self, cause: str) -> _PollOutcome:
        """Wait until a poll may start, run it, and record its outcome.

        `cause` says in the repository's event log what triggered the poll, unless a delivery is waiting.
        """
        turn = await self._await_turn()
        async with turn:
            self._poll_requested.clear()
            # This poll takes over the requests so far. Those that arrive from now on are for the next poll.
            urgency = self._next_urgency
            self._next_urgency = _Urgency.PERIODIC
            if self._deliveries:
                cause = self._deliveries[-1].cause
            this_poll_done = self._next_poll_done
            self._next_poll_done = asyncio.Event()
            began_s = time.monotonic()
            with self._new_requester(urgency).acting():
                problem = await problem_of(self._poll(cause))
        await self._record_outcome(problem)
        self._was_poll_slow = time.monotonic() - began_s > REFRESH_S
        this_poll_done.set()
        return _PollOutcome(cause, urgency, problem)

    def _cause_without_delivery(self) -> str:
        """Return the cause of a poll that no delivery triggers. With a webhook, it only finds what was missed."""
        relies_on_webhook = poll_interval_s(self._repository.settings) is None
        return "catching up" if relies_on_webhook else "a poll"

    async def _record_outcome(self, problem: PistageError | None) -> None:
        """Record whether the poll could read the repository, and whether the webhook announced what the poll found."""
        if not self._requester.is_cut_short:
            await problem_of(self._record_problem(problem))
        await problem_of(self._hook.review(self._repository, self._poller.pushes))

    def _prepare_next_poll(self, last_urgency: _Urgency, failures: int, *, needs_follow_up: bool) -> None:
        """Set the patience and the urgency of the next poll, after a poll has run to its end."""
        self._patience_s = max(_PATIENCE_S, 2 * self._requester.slowest_s)
        # An announced push may not have been seen yet: its poll has failed, needs a follow-up, or has not started.
        may_have_unread_delivery = failures or needs_follow_up or self._deliveries
        if not may_have_unread_delivery:
            self._hook.expect_nothing()  # if a later poll finds a push without a delivery, the webhook has missed it
        if needs_follow_up or (last_urgency is _Urgency.REQUEST and self._needs_urgent_repeat(failures)):
            self._next_urgency = min(self._next_urgency, _Urgency.REQUEST)  # at least as urgent as a request

    def _extend_patience(self, *, previous_cut_at_s: float) -> None:
        """Double the patience after two polls in a row were cut short, if the API is slow but not down.

        The API is not down if it has answered a status request since the first of those polls. Without more patience,
        frequent pushes could cut every poll short, and pull requests would never be found.
        """
        if self._reporter.status_answered_at_s > previous_cut_at_s:
            doubled_s = min(2 * self._patience_s, _DOUBLED_PATIENCE_MAX_S)
            self._patience_s = max(self._patience_s, doubled_s)  # the patience may already exceed that limit

    def _needs_urgent_repeat(self, failures: int) -> bool:
        """Return whether a requested poll has left work undone, so that the next poll keeps its urgency."""
        if failures:
            return failures <= _URGENT_RETRIES
        return self._poller.is_behind  # the provider's push history lags behind its refs, and must be read again

    def _delay_s(self, failures: int, problem: PistageError | None, *, needs_follow_up: bool) -> float:
        """Return the time until the next poll: the usual period, or less for a retry or a follow-up poll."""
        period_s = poll_interval_s(self._repository.settings) or _WITHOUT_POLL_S
        wait_s = period_s * random.uniform(0.9, 1)  # jitter spreads the polls out
        if failures:
            return min(wait_s, retry_delay_s(failures, problem))
        if needs_follow_up or self._poller.is_behind:
            return min(wait_s, _AFTER_DELIVERY_S)
        return wait_s

    async def _await_turn(self) -> AsyncExitStack:
        """Wait until the next poll may start, and return the lock and slots that it must release when it ends.

        The timeout `_turn_wait` has no deadline. `_request_poll` expires it if the poll becomes more urgent. The poll
        then releases what it has acquired, and queues again with its new urgency.
        """
        while True:
            with suppress(TimeoutError):
                async with AsyncExitStack() as turn:
                    try:
                        async with asyncio.timeout(None) as self._turn_wait:
                            if self._next_urgency is _Urgency.PERIODIC:
                                # Wait until the provider's rate limit allows a periodic poll. `turn` holds that
                                # permission until the poll ends. A problem is ignored here: the poll reports it.
                                await problem_of(self._poller.await_share(self._repository, turn))
                            await turn.enter_async_context(self._poller.mirror_lock(self._repository))
                            await turn.enter_async_context(self._slots.by_urgency[self._next_urgency])
                    finally:
                        self._turn_wait = None
                    return turn.pop_all()

    def _new_requester(self, urgency: _Urgency) -> Requester:
        """Create a poll's requester. `WEBHOOK` is the top priority, also for whatever a user or a task waits for."""
        self._requester = Requester(RequestPriority.POLL if urgency is _Urgency.PERIODIC else RequestPriority.WEBHOOK)
        if urgency is _Urgency.DELIVERY:
            self._requester.hurry(self._patience_s)
        return self._requester

    async def _poll(self, cause: str) -> None:
        """Poll once, for the deliveries and reads that have arrived so far, and give each read its result."""
        deliveries = list(self._deliveries)
        reads = self._pending_reads
        self._pending_reads = {}
        self._deliveries.clear()
        self._recent_poll = None
        try:
            has_moved = await self._poll_with_current_settings(cause, _common_sender(deliveries), is_read=bool(reads))
            reader = await self._poller.last_reader(self._repository) if reads else None
            self._recent_poll = None if reader is None else _RecentPoll(time.monotonic() + _RECENT_S, reader)
        except PistageError as problem:
            if self._requester.is_cut_short:  # hand the reads on to the next poll, instead of failing them
                self._pending_reads = reads | self._pending_reads
                reads = {}  # so that the `finally` block does not fail them
                raise
            wait_s = problem.wait_s if isinstance(problem, RateLimitedError) else _RECENT_S
            self._recent_poll = _RecentPoll(time.monotonic() + wait_s, problem)
            _fail(reads, problem)
            if deliveries:
                await self._record_event(cause=cause, reason=f"it could not be read, and will be retried: {problem}")
            raise
        else:
            for future, read in reads.items():
                if reader is not None and not future.done():
                    await _answer(future, read(reader))
        finally:
            _fail(reads, watch_is_gone())  # for those still unanswered, as when the poll is cancelled
        if deliveries and not has_moved:
            await self._record_event(cause=cause, reason=_UNMOVED)

    async def _poll_with_current_settings(self, cause: str, sender: str, *, is_read: bool) -> bool:
        """Poll the repository, and return whether a ref has moved. Repeat the poll if the settings changed meanwhile.

        `is_read` means that requests will read from the polled refs afterwards, so the poller must keep them.
        """
        while True:
            try:
                return await self._poller.look(self._repository, cause, sender, is_read=is_read)
            except PistageError as problem:
                if problem.code is not Code.STALE_FENCE:  # that code means that the poll used outdated settings
                    raise
            await asyncio.sleep(_UNTIL_NOTED_S)

    async def _record_problem(self, problem: PistageError | None) -> None:
        """Store in the cluster state why the repository cannot be read, or that it can, if that has changed."""
        repository = self._repository
        text = str(problem or "")[: limits.REASON_CHARS_MAX]
        # `is_lost` means that the Git server denies access to the repository, or that another repository has taken its
        # address. Older masters cannot record that, so they get None, which keeps the stored value.
        is_lost = self._poller.is_lost if self._replica.command_version >= versions.RESULTS_SINCE else None
        has_is_lost_changed = is_lost is not None and is_lost != repository.is_lost
        if text != repository.problem or has_is_lost_changed:
            log.log(
                logging.WARNING if text else logging.INFO, "repository=%s %s", repository.name, text or "is readable"
            )
            await self._replica.propose(NoteRepository(repository_id=repository.id, problem=text, is_lost=is_lost))

    async def _record_event(self, *, cause: str, reason: str) -> None:
        """Add to the repository's event log why a delivery has started no run."""
        await self._replica.propose(NoteRepository(repository_id=self._repository.id, cause=cause, reason=reason))


def watch_is_gone() -> PistageError:
    """Return the error for a request to a repository that is no longer being watched."""
    return PistageError(Code.UNAVAILABLE, "the leader is changing, or the repository is gone", hint="try again")


class _Reporter:
    """Keeps a repository's commit statuses and pull request comments up to date, with one loop for each.

    `current_repository` returns the repository's latest record. While a loop follows a run, `by_run` maps the run's id
    to `watch`, so that the run's progress wakes the loops.
    """

    def __init__(
        self,
        watch: Watch,
        current_repository: Callable[[], StoredRepository],
        poster: StatusPoster,
        by_run: dict[str, Watch],
    ) -> None:
        self._watch = watch
        self._current_repository = current_repository
        self._by_run = by_run
        self._poster = poster
        self._status_probes = RetryProbes()
        self._commenter = poster.for_comments()
        self._statuses = _PostingLoop(RequestPriority.STATUS)
        self._comments = _PostingLoop(RequestPriority.COMMENT)

    @property
    def status_answered_at_s(self) -> float:
        """Return the monotonic time at which the provider last answered a request of the status loop."""
        return self._statuses.requester.answered_at_s

    async def keep_posting_statuses(self) -> None:
        await self._statuses.run(self._post_statuses)

    async def keep_posting_comments(self) -> None:
        await self._comments.run(self._post_comments)

    def wake(self) -> None:
        self._statuses.must_run.set()
        self._comments.must_run.set()

    def end_backoff(self) -> None:
        self._statuses.end_backoff()
        self._comments.end_backoff()

    def unfollow_runs(self) -> None:
        self._follow(self._statuses, frozenset())
        self._follow(self._comments, frozenset())

    async def _post_statuses(self, is_retry: bool) -> None:
        repository = self._current_repository()
        statuses = await self._poster.load(repository) if repository.settings.forge else []
        self._follow(self._statuses, frozenset(status.run_id for status in statuses if not status.is_final))
        await self._poster.post(self._current_repository(), statuses, is_retry=is_retry, probes=self._status_probes)

    async def _post_comments(self, is_retry: bool) -> None:
        self._comments.recheck_at = math.inf  # also if posting raises
        open_runs = await self._commenter.post(self._current_repository(), is_retry=is_retry)
        self._follow(self._comments, open_runs)
        self._comments.recheck_at = self._commenter.recheck_at
        if self._current_repository().settings.has_comments:
            await asyncio.sleep(_COMMENT_PAUSE_S)
        problem = self._commenter.probes.problem
        if problem is not None:
            raise problem

    def _follow(self, loop: _PostingLoop, run_ids: frozenset[str]) -> None:
        """Replace the runs whose progress wakes `loop`."""
        former = loop.open_runs
        loop.open_runs = run_ids
        if run_ids - former:  # a run may have changed while it was being loaded
            loop.must_run.set()
        # Both loops share `_by_run`, so a run leaves it only when neither follows the run any longer.
        for run_id in former - self._statuses.open_runs - self._comments.open_runs:
            del self._by_run[run_id]
        self._by_run |= dict.fromkeys(run_ids, self._watch)


class _PostingLoop:
    """Posts whenever something has changed, and retries failed posts with a backoff. Times are monotonic."""

    def __init__(self, priority: RequestPriority) -> None:
        self.requester = Requester(priority)
        self.must_run = asyncio.Event()
        self.open_runs: frozenset[str] = frozenset()  # the runs whose progress wakes the loop
        self.recheck_at = math.inf  # when to run again even if nothing changes; infinite for never
        self._failures = 0  # in a row, not counting those during a backoff
        self._backoff_ends_at = _NO_BACKOFF

    async def run(self, post: Callable[[bool], Awaitable[None]]) -> None:
        """Call `post(is_retry)` until cancelled. During a backoff, `is_retry` is false: only new posts are sent."""
        while True:
            self.must_run.clear()
            is_retry = time.monotonic() >= self._backoff_ends_at
            with self.requester.acting():
                problem = await problem_of(post(is_retry))
            if is_retry:
                self._restart_backoff(problem)
            elif problem is not None and self._failures:  # a failure during a backoff can only shorten it
                self._backoff_ends_at = min(self._backoff_ends_at, self._retry_time(problem))
            await wait_at_most(self.must_run, self._idle_s())

    def end_backoff(self) -> None:
        self._failures = 0
        self._backoff_ends_at = _NO_BACKOFF

    def _restart_backoff(self, problem: PistageError | None) -> None:
        """Begin the next backoff after a failure. After a success, there is none."""
        if problem is None:
            self.end_backoff()
            return
        self._failures += 1
        self._backoff_ends_at = self._retry_time(problem)

    def _retry_time(self, problem: PistageError) -> float:
        return time.monotonic() + retry_delay_s(self._failures, problem)

    def _idle_s(self) -> float | None:
        """Return how long the loop may sleep if nothing changes, or None for no limit."""
        retry_at = self._backoff_ends_at if self._failures else math.inf
        wake_at = min(retry_at, self.recheck_at)
        return None if wake_at == math.inf else wake_at - time.monotonic()


def _common_sender(deliveries: Iterable[_Delivery]) -> str:
    """Return the sender of all these deliveries, or "" unless they have exactly one."""
    senders = {delivery.sender for delivery in deliveries}
    return senders.pop() if len(senders) == 1 else ""


async def _answer[T](future: asyncio.Future[T], reading: Awaitable[T]) -> None:
    """Await `reading`, a read from a Git repository, and pass its result or error to `future`.

    A failed read is reported only through that future. It is not recorded as a problem of the repository.
    """
    try:
        found = await reading
    except PistageError as problem:
        fail_future(future, problem)
    else:
        if not future.done():
            future.set_result(found)


def _fail(futures: Iterable[asyncio.Future[Any]], problem: PistageError) -> None:
    for future in futures:
        fail_future(future, problem)
