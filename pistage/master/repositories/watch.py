"""The leader's loop for one repository: polls it when due, and updates commit statuses and comments.

A poll ("look" in identifiers) reads the repository's refs, and starts runs for those that have moved. It is triggered
by a webhook delivery, by a request, or by a timer. An "asker" is the future of a request that waits for the next poll
in order to read from the repository.

A delivery must not wait for a slow provider API. Its poll therefore abandons an API request that takes longer than the
current "patience". Such a poll is "cut short": pushes get their runs, and the next poll follows at once to do the rest.

The "mirror" is this master's copy of the Git repository. A poll's `cause` is a phrase for the repository's event log
that says what triggered the poll. The public `note_*` methods tell a `Watch` about a change.

The loop relies on these helpers:

- The `RepositoryPoller` (`looker`) does the work of one poll.
- A `Requester` stands for one piece of work, such as a poll. API requests inside its `acting` block get its priority.
  Its method `hurry` sets the patience, also for a request that is under way, and `is_cut_short` reports the result.
- The `HookTracker` decides whether the webhook works. A push that a poll finds without a delivery shows a failure.
- `RetryProbes` remembers the failed statuses or comments, and limits how many of them are retried in one round.
- `problem_of(work)` awaits `work`, and returns its error, or None, instead of raising it.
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
from typing import Any, Final, TypeVar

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
from pistage.value import Frozen, Mutable, field

log = logging.getLogger(__name__)
T = TypeVar("T")
#: A callback that reads from a mirror. The mirror is locked during the call, so no poll changes it.
Read = Callable[[CommitReader], Awaitable[T]]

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


class _Posts(Mutable, kw_only=False):
    """The state of the loop that posts a repository's statuses, or its comments. Times are monotonic."""

    requester: Requester
    must_run: asyncio.Event = field(default_factory=asyncio.Event)
    open_runs: frozenset[str] = frozenset()  # the runs whose progress wakes the loop
    failures: int = 0  # failed rounds in a row
    retry_at: float = _NO_BACKOFF  # when the backoff ends
    recheck_at: float = math.inf  # when to run again even if nothing changes; infinite for never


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
        self._looker = looker
        self._poster = poster
        self._slots = slots
        self._deliveries: deque[tuple[str, str]] = deque(maxlen=limits.REPOSITORY_EVENTS_KEPT)  # (cause, sender)
        self._askers: dict[asyncio.Future[Any], Read[Any]] = {}
        self._readers = 0  # calls of `read` that are in progress
        self._one_viewer = asyncio.Lock()
        self._is_over = False  # `serve` has ended
        # Expiry time and result of the last poll.
        self._recent: tuple[float, CommitReader | PistageError] | None = None
        self._must_look = asyncio.Event()
        self._by_run = by_run
        self._status_probes = RetryProbes()
        self._commenter = poster.for_comments()
        self._statuses = _Posts(Requester(RequestPriority.STATUS))
        self._comments = _Posts(Requester(RequestPriority.COMMENT))
        self._next_look_is_over = asyncio.Event()
        self._is_slow = False  # the latest poll took longer than `REFRESH_S`
        self._urgency = _Urgency.PERIODIC  # of the next poll
        self._queued: asyncio.Timeout | None = None  # set while a poll waits for its turn; see `_await_turn`
        self._requester = Requester()  # of the latest poll
        self._patience_s = _PATIENCE_S  # of the latest poll
        self._hook = HookTracker(replica)

    def wake(self, cause: str, sender: str) -> None:
        """Trigger a poll because of a webhook delivery."""
        self._deliveries.append((cause, sender))
        self._hook.note_delivery()
        # A poll may be running. The delivery's poll has to wait for it, so limit how long its API requests may take.
        self._requester.hurry(self._patience_s)
        self._request_look(_Urgency.DELIVERY)

    def ask(self, read: Read[Any] = CommitReader.read_default_branch) -> asyncio.Future[Any]:
        """Request an immediate poll of the repository, and return a future for data from its current commits.

        After the poll, the callback `read` is called to get that data. By default, it reads the latest commit of the
        default branch.
        """
        if self._is_over:
            raise watch_is_gone()
        answer: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self._askers[answer] = read
        self._request_look(_Urgency.REQUEST)
        return answer

    async def read(self, read: Read[T], *, is_viewer: bool) -> T:
        """Poll the repository, then return the data that the callback `read` gets from its current commits.

        Set `is_viewer` for a request that only displays data. Such requests are served one at a time, and reuse a
        recent poll instead of starting another.

        Raises PistageError `unavailable` if too many callers are waiting.
        """
        if self._readers >= limits.REPOSITORY_READERS_MAX:
            message = f"{self._readers} requests are already waiting to read {self._repository.name}"
            raise PistageError(Code.UNAVAILABLE, message, hint="try again")
        self._readers += 1
        try:
            return await (self._view(read) if is_viewer else self.ask(read))
        finally:
            self._readers -= 1

    async def refresh(self) -> None:
        """Request an immediate poll, and wait until its results are recorded. Unlike `ask`, this returns no data.

        The wait is skipped if the previous poll was slow.
        """
        self._request_look(_Urgency.REQUEST)
        if not self._is_slow:
            await self._next_look_is_over.wait()

    def note_change(self, repository: StoredRepository) -> None:
        """Take over the repository's updated record after its settings, refs or runs have changed.

        This triggers an update of its commit statuses. If the settings have changed, it also triggers a poll.
        """
        have_settings_changed = repository.fence != self._repository.fence  # `fence` is the version of the settings
        if have_settings_changed:
            self._end_backoff()
            self._request_look(_Urgency.REQUEST)
        elif poll_interval_s(repository.settings) and not poll_interval_s(self._repository.settings):
            self._request_look(_Urgency.PERIODIC)  # its webhook is no longer relied on, so polling starts
        self._repository = repository
        self.note_progress()

    def note_forge(self, project: str, name: str) -> None:
        """Retry whatever has failed if this is the repository's Git provider, which may have new credentials."""
        if (project, name) == (self._repository.project, self._repository.settings.forge):
            self._end_backoff()
            self.note_progress()
            if self._repository.problem:
                self._request_look(_Urgency.REQUEST)

    def note_progress(self) -> None:
        """Trigger an update of commit statuses and comments, because one of the repository's runs has changed."""
        self._statuses.must_run.set()
        self._comments.must_run.set()

    async def serve(self) -> None:
        """Poll the repository and post its commit statuses, until cancelled."""
        try:
            async with running(
                _keep_posting(self._statuses, self._post_statuses), _keep_posting(self._comments, self._post_comments)
            ):
                # After a restore, the webhook counts as unconfirmed, because its secret may have changed.
                await problem_of(self._hook.doubt_if_restored(self._repository))
                await self._look_when_due()
        finally:
            self._is_over = True
            self._recent = None
            _fail(self._askers, watch_is_gone())
            for posts in (self._statuses, self._comments):
                self._follow(posts, frozenset())

    async def _view(self, read: Read[T]) -> T:
        """Serve a read-only request from the recent poll if that has not expired, or else from a new poll."""
        async with self._one_viewer:  # so that a push waits for at most one read-only request
            async with self._looker.mirror_lock(self._repository):
                if self._recent is not None:
                    expires_at, found = self._recent
                    if time.monotonic() < expires_at:
                        if isinstance(found, PistageError):
                            raise PistageError(found.code, found.message, hint=found.hint)
                        return await read(found)
            answer: T = await self.ask(read)
            return answer

    def _end_backoff(self) -> None:
        for posts in (self._statuses, self._comments):
            posts.failures = 0
            posts.retry_at = _NO_BACKOFF

    def _request_look(self, urgency: _Urgency) -> None:
        is_more_urgent = urgency < self._urgency
        if is_more_urgent:
            self._urgency = urgency
            if self._queued is not None and not self._queued.expired():
                # A deadline in the past interrupts `_await_turn`, which then queues again with the new urgency.
                self._queued.reschedule(0)
        self._must_look.set()

    async def _look_when_due(self) -> None:
        """Poll, then wait until the next poll is due or requested, and repeat until cancelled.

        A poll that was cut short is repeated at once. It leaves `failures` and `must_recheck` to the next poll that
        runs to its end.
        """
        cause = "catching up"
        failures = 0  # failed polls in a row
        cut_at_s: float | None = None  # the monotonic time at which the previous poll was cut short, if it was
        must_recheck = False  # a delivery still needs its follow-up poll; see `_AFTER_DELIVERY_S`
        while True:
            cause, urgency, problem = await self._look_in_turn(cause)
            must_recheck |= urgency is _Urgency.DELIVERY
            if self._requester.is_cut_short:
                if cut_at_s is not None:
                    self._extend_patience(previous_cut_at_s=cut_at_s)
                cut_at_s = time.monotonic()
                self._request_look(_Urgency.REQUEST)
                continue
            # The poll has run to its end, with or without a problem.
            cut_at_s = None
            failures = 0 if problem is None else failures + 1
            self._prepare_next_look(urgency, failures, must_recheck=must_recheck)
            cause = self._cause_without_delivery()
            wait_s = self._delay_s(failures, problem, must_recheck=must_recheck)
            must_recheck = False
            await wait_at_most(self._must_look, wait_s)

    async def _look_in_turn(self, cause: str) -> tuple[str, _Urgency, PistageError | None]:
        """Wait until a poll may start, run it and record its outcome. Return its cause, urgency and error.

        `cause` applies unless a delivery is waiting.
        """
        turn = await self._await_turn()
        async with turn:
            self._must_look.clear()
            # This poll takes over the requests so far. Those that arrive from now on are for the next poll.
            urgency = self._urgency
            self._urgency = _Urgency.PERIODIC
            if self._deliveries:
                cause, _sender = self._deliveries[-1]
            this_look_is_over = self._next_look_is_over
            self._next_look_is_over = asyncio.Event()
            began_s = time.monotonic()
            with self._new_requester(urgency).acting():
                problem = await problem_of(self._look(cause))
        await self._record_outcome(problem)
        self._is_slow = time.monotonic() - began_s > REFRESH_S
        this_look_is_over.set()
        return cause, urgency, problem

    def _cause_without_delivery(self) -> str:
        """Return the cause of a poll that no delivery triggers. With a webhook, it only finds what was missed."""
        relies_on_webhook = poll_interval_s(self._repository.settings) is None
        return "catching up" if relies_on_webhook else "a poll"

    async def _record_outcome(self, problem: PistageError | None) -> None:
        """Record whether the poll could read the repository, and whether the webhook announced what the poll found."""
        if not self._requester.is_cut_short:
            await problem_of(self._note_problem(problem))
        await problem_of(self._hook.review(self._repository, self._looker.pushes))

    def _prepare_next_look(self, last_urgency: _Urgency, failures: int, *, must_recheck: bool) -> None:
        """Set the patience and the urgency of the next poll, after a poll has run to its end."""
        self._patience_s = max(_PATIENCE_S, 2 * self._requester.slowest_s)
        # An announced push may not have been seen yet: its poll has failed, needs a follow-up, or has not started.
        may_have_unread_delivery = failures or must_recheck or self._deliveries
        if not may_have_unread_delivery:
            self._hook.expect_nothing()  # if a later poll finds a push without a delivery, the webhook has missed it
        if must_recheck or (last_urgency is _Urgency.REQUEST and self._needs_urgent_repeat(failures)):
            self._urgency = min(self._urgency, _Urgency.REQUEST)  # at least as urgent as a request

    def _extend_patience(self, *, previous_cut_at_s: float) -> None:
        """Double the patience after two polls in a row were cut short, if the API is slow but not down.

        The API is not down if it has answered a status request since the first of those polls. Without more patience,
        frequent pushes could cut every poll short, and pull requests would never be found.
        """
        if self._statuses.requester.answered_at_s > previous_cut_at_s:
            doubled_s = min(2 * self._patience_s, _DOUBLED_PATIENCE_MAX_S)
            self._patience_s = max(self._patience_s, doubled_s)  # the patience may already exceed that limit

    def _needs_urgent_repeat(self, failures: int) -> bool:
        """Return whether a requested poll has left work undone, so that the next poll keeps its urgency."""
        if failures:
            return failures <= _URGENT_RETRIES
        return self._looker.is_behind  # the provider's push history lags behind its refs, and must be read again

    def _delay_s(self, failures: int, problem: PistageError | None, *, must_recheck: bool) -> float:
        """Return the time until the next poll: the usual period, or less for a retry or a follow-up poll."""
        period_s = poll_interval_s(self._repository.settings) or _WITHOUT_POLL_S
        wait_s = period_s * random.uniform(0.9, 1)  # jitter spreads the polls out
        if failures:
            return min(wait_s, retry_delay_s(failures, problem))
        if must_recheck or self._looker.is_behind:
            return min(wait_s, _AFTER_DELIVERY_S)
        return wait_s

    async def _await_turn(self) -> AsyncExitStack:
        """Wait until the next poll may start, and return the lock and slots that it must release when it ends.

        The timeout `_queued` has no deadline. `_request_look` expires it if the poll becomes more urgent. The poll then
        releases what it has acquired, and queues again with its new urgency.
        """
        while True:
            with suppress(TimeoutError):
                async with AsyncExitStack() as turn:
                    try:
                        async with asyncio.timeout(None) as self._queued:
                            if self._urgency is _Urgency.PERIODIC:
                                # Wait until the provider's rate limit allows a periodic poll. `turn` holds that
                                # permission until the poll ends. A problem is ignored here: the poll reports it.
                                await problem_of(self._looker.await_share(self._repository, turn))
                            await turn.enter_async_context(self._looker.mirror_lock(self._repository))
                            await turn.enter_async_context(self._slots.by_urgency[self._urgency])
                    finally:
                        self._queued = None
                    return turn.pop_all()

    def _new_requester(self, urgency: _Urgency) -> Requester:
        """Create a poll's requester. `WEBHOOK` is the top priority, also for whatever a user or a task waits for."""
        self._requester = Requester(RequestPriority.POLL if urgency is _Urgency.PERIODIC else RequestPriority.WEBHOOK)
        if urgency is _Urgency.DELIVERY:
            self._requester.hurry(self._patience_s)
        return self._requester

    async def _look(self, cause: str) -> None:
        """Poll once, for the deliveries and askers that have arrived so far, and give each asker its result."""
        deliveries = list(self._deliveries)
        askers = self._askers
        self._askers = {}
        self._deliveries.clear()
        self._recent = None
        senders = {sender for _, sender in deliveries}
        sender = senders.pop() if len(senders) == 1 else ""  # unknown unless all deliveries have the same sender
        try:
            has_moved = await self._look_until_fresh(cause, sender, is_read=bool(askers))
            reader = await self._looker.last_reader(self._repository) if askers else None
            self._recent = None if reader is None else (time.monotonic() + _RECENT_S, reader)
        except PistageError as problem:
            if self._requester.is_cut_short:  # hand the askers on to the next poll, instead of failing them
                self._askers = askers | self._askers
                askers = {}  # so that the `finally` block does not fail them
                raise
            wait_s = problem.wait_s if isinstance(problem, RateLimitedError) else _RECENT_S
            self._recent = (time.monotonic() + wait_s, problem)
            _fail(askers, problem)
            if deliveries:
                await self._record_event(cause=cause, reason=f"it could not be read, and will be retried: {problem}")
            raise
        else:
            for asker, read in askers.items():
                if reader is not None and not asker.done():
                    await _answer(asker, read(reader))
        finally:
            _fail(askers, watch_is_gone())  # for those still unanswered, as when the poll is cancelled
        if deliveries and not has_moved:
            await self._record_event(cause=cause, reason=_UNMOVED)

    async def _look_until_fresh(self, cause: str, sender: str, *, is_read: bool) -> bool:
        """Poll the repository, and return whether a ref has moved. Repeat the poll if the settings changed meanwhile.

        `is_read` means that askers will read from the polled refs afterwards, so the poller must keep them.
        """
        while True:
            try:
                return await self._looker.look(self._repository, cause, sender, is_read=is_read)
            except PistageError as problem:
                if problem.code is not Code.STALE_FENCE:  # that code means that the poll used outdated settings
                    raise
            await asyncio.sleep(_UNTIL_NOTED_S)

    async def _note_problem(self, problem: PistageError | None) -> None:
        """Store in the cluster state why the repository cannot be read, or that it can, if that has changed."""
        repository = self._repository
        text = str(problem or "")[: limits.REASON_CHARS_MAX]
        # `is_lost` means that the Git server denies access to the repository, or that another repository has taken its
        # address. Older masters cannot record that, so they get None, which keeps the stored value.
        is_lost = self._looker.is_lost if self._replica.command_version >= versions.RESULTS_SINCE else None
        has_is_lost_changed = is_lost is not None and is_lost != repository.is_lost
        if text != repository.problem or has_is_lost_changed:
            log.log(
                logging.WARNING if text else logging.INFO, "repository=%s %s", repository.name, text or "is readable"
            )
            await self._replica.propose(NoteRepository(repository_id=repository.id, problem=text, is_lost=is_lost))

    async def _record_event(self, *, cause: str, reason: str) -> None:
        """Add to the repository's event log why a delivery has started no run."""
        await self._replica.propose(NoteRepository(repository_id=self._repository.id, cause=cause, reason=reason))

    async def _post_statuses(self, is_retry: bool) -> None:
        statuses = await self._poster.load(self._repository) if self._repository.settings.forge else []
        self._follow(self._statuses, frozenset(one.run_id for one in statuses if not one.is_final))
        await self._poster.post(self._repository, statuses, is_retry=is_retry, probes=self._status_probes)

    async def _post_comments(self, is_retry: bool) -> None:
        self._comments.recheck_at = math.inf  # also if posting raises
        self._follow(self._comments, await self._commenter.post(self._repository, is_retry=is_retry))
        self._comments.recheck_at = self._commenter.recheck_at
        if self._repository.settings.has_comments:
            await asyncio.sleep(_COMMENT_PAUSE_S)
        problem = self._commenter.probes.problem
        if problem is not None:
            raise problem

    def _follow(self, posts: _Posts, run_ids: frozenset[str]) -> None:
        """Replace the runs whose progress is followed for `posts`."""
        former = posts.open_runs
        posts.open_runs = run_ids
        if run_ids - former:  # a run may have changed while it was being loaded
            posts.must_run.set()
        # Both loops share `_by_run`, so a run leaves it only when neither follows the run any longer.
        for run_id in former - self._statuses.open_runs - self._comments.open_runs:
            del self._by_run[run_id]
        self._by_run |= dict.fromkeys(run_ids, self)


async def _keep_posting(posts: _Posts, post: Callable[[bool], Awaitable[None]]) -> None:
    """Call `post` whenever something has changed, and retry failed posts with a backoff, until cancelled.

    There are two kinds of calls, and the argument of `post` (`is_retry`) tells them apart:

    - If no backoff is running, `is_retry` is true, even if nothing has failed. Such a call is a "round": it sends the
      new posts, and any that failed earlier. Only a round changes `posts.failures`.
    - During a backoff, the call sends only what is new. If it fails, the backoff may get shorter, but never longer.
    """
    while True:
        posts.must_run.clear()
        is_retry = time.monotonic() >= posts.retry_at
        with posts.requester.acting():
            problem = await problem_of(post(is_retry))
        if is_retry and problem is None:  # a round has succeeded
            posts.failures = 0
            posts.retry_at = _NO_BACKOFF
        elif is_retry and problem is not None:  # a round has failed
            posts.failures += 1
            posts.retry_at = time.monotonic() + retry_delay_s(posts.failures, problem)
        elif problem is not None and posts.failures:  # a call during the backoff has failed
            posts.retry_at = min(posts.retry_at, time.monotonic() + retry_delay_s(posts.failures, problem))
        await wait_at_most(posts.must_run, _idle_s(posts))


def _idle_s(posts: _Posts) -> float | None:
    """Return how long the posting loop may sleep if nothing changes, or None for no limit."""
    retry_at = posts.retry_at if posts.failures else math.inf
    wake_at = min(retry_at, posts.recheck_at)
    return None if wake_at == math.inf else wake_at - time.monotonic()


async def _answer(asker: asyncio.Future[T], reading: Awaitable[T]) -> None:
    """Await `reading`, a read from a Git repository, and pass its result or error to the future `asker`.

    A failed read is reported only through that future. It is not recorded as a problem of the repository.
    """
    try:
        found = await reading
    except PistageError as problem:
        fail_future(asker, problem)
    else:
        if not asker.done():
            asker.set_result(found)


def _fail(askers: Iterable[asyncio.Future[Any]], problem: PistageError) -> None:
    for asker in askers:
        fail_future(asker, problem)


def watch_is_gone() -> PistageError:
    """Return the error for a request to a repository that is no longer being watched."""
    return PistageError(Code.UNAVAILABLE, "the leader is changing, or the repository is gone", hint="try again")
