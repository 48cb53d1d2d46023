"""Delivers notifications from the leader: sends one to each channel when a run finishes, and retries on failure.

The replicated state says which notifications are pending, and when each is due. The leader mirrors that in one queue
per channel. It takes a due notification from its queue, sends it, and records the result with the command `RecordTry`.
Applying that command makes the leader reload the notification, which returns to its queue if it is to be retried.

Other modules call a notification a "notice", its content `told`, and a channel a "receiver" or a "target". A `Key`
identifies a notification: `(run_id, 1)` is the one at position 1 of that run. For a notification about a schedule, the
id is the schedule's.
"""

from __future__ import annotations

import asyncio
import heapq
import logging
import random
import traceback
from collections.abc import Awaitable, Callable, Mapping
from typing import Final, Protocol
from urllib.parse import quote

from pistage import __version__, wire
from pistage.background import wait_at_most
from pistage.core import limits
from pistage.core.commands import RecordTry
from pistage.core.definition.templates.notice_messages import TEST, NoticeContent, body_of, headers_of
from pistage.core.machine import Outcome
from pistage.core.notices import NoticeState, Receiver, retry_delay_ms
from pistage.core.shares import share_of
from pistage.errors import Code, PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.state.queries import notice_queries
from pistage.master.state.queries.notice_queries import Key, Notice
from pistage.master.web.outbound import PostResult
from pistage.value import Mutable, field, replace

log = logging.getLogger(__name__)

_CHECK_EVERY_S: Final = 1.0  # wake up regularly, because the clock may be adjusted
_RETRY_S: Final = 0.5
_TEST_S: Final = 6.0  # the client waits for the result, and tries another master after 8 s
_PATH_CHARS_MAX: Final = 600  # keeps a link within the message size limit of every chat service
_USER_AGENT: Final = f"Pistage/{__version__}"
_INTERNAL_ERROR: Final = PostResult(verdict=NoticeState.WAITING, reason="a bug in Pistage; see the master's log")


class RequestSender(Protocol):
    """Sends a single HTTP request. `web.outbound.OutboundHttp` implements it."""

    async def post(self, url: str, body: bytes, headers: Mapping[str, str]) -> PostResult:
        """Send a POST request and return the result. Network failures are returned too, not raised."""


class _ChannelQueue(Mutable, kw_only=False):
    """The pending notifications of one channel. `due` is a heap ordered by due time."""

    project: str
    due: list[tuple[int, Key]] = field(default_factory=list)
    in_flight: int = 0


class Notifier:
    """Delivers pending notifications. Run `serve` while this master is the leader.

    Delivery is at least once. A new leader continues from the recorded state, so if a leader fails between delivering a
    notification and recording that, the next one delivers it again with the same delivery id.
    """

    def __init__(
        self,
        replica: Replica,
        sender: RequestSender,
        *,
        rng: random.Random | None = None,
        reveal: Callable[[Receiver], Awaitable[Receiver]] | None = None,
        url_of_page: Callable[[str, str], str] = lambda project, path: "",
        is_lone: Callable[[str], bool] = lambda _: False,
    ) -> None:
        self._replica = replica
        self._sender = sender
        self._rng = rng or random.Random()
        self._decrypt = reveal  # decrypts a channel's credentials
        self._url_of_page = url_of_page
        self._is_only_project = is_lone  # whether a project is the only one, and may use all concurrent deliveries
        self._channels: dict[str, _ChannelQueue] = {}
        self._due_at: dict[Key, int] = {}  # the current due times; a heap entry that differs is outdated
        self._in_flight: dict[Key, str] = {}  # project by notification
        self._keys_to_reload: set[Key] = set()
        self._wake_up = asyncio.Event()
        self._is_idle = asyncio.Event()  # set while no notification is due
        self._test_slots = asyncio.Semaphore(limits.NOTICES_TO_ONE_AT_ONCE)
        self._is_serving = False
        replica.on_applied(self._on_applied)

    def _on_applied(self, outcome: Outcome) -> None:
        if self._is_serving and outcome.deliveries:
            self._keys_to_reload.update(outcome.deliveries)
            self._is_idle.clear()
            self._wake_up.set()

    async def serve(self) -> None:
        """Deliver the notifications that are due, until cancelled."""
        for collection in (self._channels, self._due_at, self._in_flight, self._keys_to_reload):
            collection.clear()
        self._is_serving = True
        try:
            async with self._replica.reader.snapshot() as snapshot:
                self._enqueue(await notice_queries.waiting(snapshot))
            async with asyncio.TaskGroup() as tasks:
                while True:
                    self._wake_up.clear()
                    await self._reload_changed()
                    next_at = self._start_due(tasks)
                    if not self._in_flight and not self._keys_to_reload:
                        self._is_idle.set()
                    await self._wait(next_at)
        finally:
            self._is_serving = False
            self._is_idle.clear()

    async def until_idle(self) -> None:
        """Wait until no notification is due. Notifications that will be retried later do not count."""
        await self._is_idle.wait()

    async def _wait(self, next_at: int | None) -> None:
        if next_at is None:
            await self._wake_up.wait()
            return
        left_s = (next_at - self._replica.now_ms()) / 1000
        await wait_at_most(self._wake_up, min(_CHECK_EVERY_S, max(0.0, left_s)))

    # --- pending notifications ---

    async def _reload_changed(self) -> None:
        changed = self._keys_to_reload - self._in_flight.keys()  # those in flight are reloaded afterwards
        if not changed:
            return
        self._keys_to_reload -= changed
        async with self._replica.reader.single() as snapshot:
            waiting = await notice_queries.waiting_among(snapshot, changed)
        for key in changed:
            self._due_at.pop(key, None)
        self._enqueue(waiting)

    def _enqueue(self, waiting: list[notice_queries.WaitingNotice]) -> None:
        for notice in waiting:
            self._due_at[notice.key] = notice.due_at
            channel = self._channels.setdefault(notice.target, _ChannelQueue(notice.project))
            heapq.heappush(channel.due, (notice.due_at, notice.key))

    # --- delivery ----------------------------------------------------------------------------------------------

    def _start_due(self, tasks: asyncio.TaskGroup) -> int | None:
        """Start sending the notifications whose send time has come, up to the concurrency limits.

        Returns the send time of the next notification in milliseconds UTC, or None if no other can be scheduled yet.
        """
        while True:
            found = self._find_next()
            if found is None:
                return None
            due_at, name = found
            if due_at > self._replica.now_ms():
                return due_at
            channel = self._channels[name]
            _, key = heapq.heappop(channel.due)
            del self._due_at[key]
            channel.in_flight += 1
            self._in_flight[key] = channel.project
            self._is_idle.clear()
            tasks.create_task(self._deliver(key, name))

    def _find_next(self) -> tuple[int, str] | None:
        """Find the notification to send next, and return its scheduled send time and its channel.

        Channels that have reached a limit on concurrent deliveries are passed over. Returns None if no notification is
        eligible.
        """
        if len(self._in_flight) >= limits.NOTICES_AT_ONCE:
            return None
        candidates: list[tuple[int, str]] = []
        for name, channel in list(self._channels.items()):
            self._drop_outdated(channel)
            if not channel.due:
                if not channel.in_flight:
                    del self._channels[name]
            elif channel.in_flight < limits.NOTICES_TO_ONE_AT_ONCE and self._has_share(channel.project):
                due_at, _ = channel.due[0]
                candidates.append((due_at, name))
        return min(candidates, default=None)

    def _drop_outdated(self, channel: _ChannelQueue) -> None:
        """Remove outdated entries from the top of a channel's heap.

        An entry is outdated if its notification is no longer pending, or has been given another due time.
        """
        while channel.due:
            due_at, key = channel.due[0]
            if self._due_at.get(key) == due_at:
                return
            heapq.heappop(channel.due)

    def _has_share(self, project: str) -> bool:
        """Return whether a project uses less than its fair share of the concurrent deliveries."""
        project_count = list(self._in_flight.values()).count(project)
        return project_count < share_of(
            limits.NOTICES_AT_ONCE,
            of_others=len(self._in_flight) - project_count,
            is_lone=self._is_only_project(project),
        )

    async def _deliver(self, key: Key, channel_name: str) -> None:
        try:
            async with self._replica.reader.snapshot() as snapshot:
                notice = await notice_queries.notice(snapshot, key)
            if notice is not None:
                await self._record_attempt(await self._attempt_delivery(notice))
        finally:
            self._in_flight.pop(key, None)
            self._channels[channel_name].in_flight -= 1
            self._wake_up.set()

    async def _attempt_delivery(self, notice: Notice) -> RecordTry:
        """Send a notification once, and return the command that records the result and the time of any retry."""
        run_id, position = notice.key
        number = notice.tries + 1
        result = await self._send_safely(notice)
        now = self._replica.now_ms()
        verdict = result.verdict
        due_at = None
        reason = result.reason
        if verdict is NoticeState.WAITING:  # the delivery failed, but a retry may succeed
            retry_at = now + retry_delay_ms(number, self._rng.random(), result.retry_after_ms)
            if number >= limits.NOTICE_TRIES_MAX:
                verdict = NoticeState.GIVEN_UP
                reason = f"{reason}; it was tried {number} times"
            elif retry_at >= notice.created_at + limits.NOTICE_AGE_MAX_MS:
                verdict = NoticeState.GIVEN_UP
                reason = f"{reason}; gave up after a day"
            else:
                due_at = retry_at
        if verdict is NoticeState.GIVEN_UP:
            log.warning("run=%s notice=%d giving up on delivery: %s", run_id, position, reason)
        return RecordTry(
            at=now,
            run_id=run_id,
            position=position,
            number=number,
            verdict=verdict,
            due_at=due_at,
            status=result.status,
            reason=reason,
        )

    async def _send_safely(self, notice: Notice) -> PostResult:
        if self._replica.now_ms() >= notice.created_at + limits.NOTICE_AGE_MAX_MS:
            return PostResult(verdict=NoticeState.GIVEN_UP, reason="there was no leader to deliver it within a day")
        if notice.receiver is None or notice.told is None:
            return PostResult(verdict=NoticeState.GIVEN_UP, reason="its stored data cannot be read")
        try:
            return await self._send(notice.receiver, notice.told, notice.delivery)
        except PistageError as refusal:
            return PostResult(verdict=NoticeState.GIVEN_UP, reason=refusal.message)
        except Exception as bug:  # one notification must not crash each leader in turn
            # Log the traceback but not the message, which may contain the channel's URL.
            where = "".join(traceback.format_tb(bug.__traceback__))
            log.error("run=%s notice=%d could not be sent: %s at\n%s", *notice.key, type(bug).__name__, where)
            return _INTERNAL_ERROR

    async def _send(self, receiver: Receiver, content: NoticeContent, delivery: str) -> PostResult:
        receiver = await self._decrypt(receiver) if self._decrypt is not None else receiver
        page_url = self._url_of_page(str(content.run["project"]), _page_of(content))
        content = replace(content, run={**content.run, "url": page_url})
        # Render in a thread, because a template may take a tenth of a second.
        body = await asyncio.to_thread(body_of, content, receiver.body, receiver.format)
        headers = headers_of(receiver, content, body, delivery=delivery, at_s=wire.now_ms() // 1000, agent=_USER_AGENT)
        return await self._sender.post(receiver.url, body, headers)

    async def _record_attempt(self, command: RecordTry) -> None:
        """Record a delivery attempt, retrying until that succeeds.

        Meanwhile, the notification counts as in flight and is not sent again.
        """
        while True:
            try:
                await self._replica.propose(command)
            except PistageError as refusal:
                if refusal.code is Code.CONFLICT:  # already recorded, or abandoned in the meantime
                    return
                log.warning("run=%s could not record a notification's result; will retry: %s", command.run_id, refusal)
                await asyncio.sleep(_RETRY_S)
            else:
                return

    # --- channel tests ---

    async def test(self, receiver: Receiver, told: NoticeContent, delivery: str) -> PostResult:
        """Send a test notification to a channel immediately, without retrying it or recording the result.

        Raises PistageError `invalid` if the notification's body cannot be rendered, or `unavailable` while too many
        other tests are running.
        """
        if self._test_slots.locked():
            raise PistageError(Code.UNAVAILABLE, "other channels are being tested", hint="try again in a few seconds")
        try:
            async with self._test_slots, asyncio.timeout(_TEST_S):
                return await self._send(receiver, told, delivery)
        except TimeoutError:
            return PostResult(verdict=NoticeState.WAITING, reason=f"no answer within {_TEST_S:g} s")


def _page_of(content: NoticeContent) -> str:
    """Return the path of the console page that a notification links to."""
    if content.schedule is None:
        return "/runs" if content.event == TEST else f"/runs/{content.run['id']}"
    path = f"/schedules/{quote(str(content.schedule['name']), safe='')}"
    return path if len(path) <= _PATH_CHARS_MAX else "/schedules"
