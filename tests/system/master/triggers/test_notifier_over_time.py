"""Tests of notification delivery and retries in simulated time, with failing leaders and lost Raft proposals.

A channel is a destination, such as a webhook URL, and may fail or hang. A notification is "given up" when no more tries
will be made.
"""

import asyncio
import itertools
import random
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from typing import Any

import pytest

from pistage.core import commands as c
from pistage.core import limits
from pistage.core.notices import End, NoticeState, Notify, Receiver, state_after_answer
from pistage.core.shares import share_of
from pistage.master.triggers.notifier import Notifier
from pistage.master.web.outbound import PostResult
from tests.support import nightly
from tests.support.core.plans import a_plan
from tests.support.master import simulated_masters

HOUR = 3_600.0
START_MS = 1_767_225_600_000
#: Words in a channel's URL that select how it behaves.
GOOD, FLAKY, DOWN, GONE, HANGING, ASKING = "good", "flaky", "down", "gone", "hanging", "asking"


class World:
    """The simulated servers behind all channels, which record the requests that they receive."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.taken: dict[str, list[bytes]] = defaultdict(list)  # by delivery id
        self.tries: Counter[str] = Counter()
        self.open: Counter[str] = Counter()
        self.most: Counter[str] = Counter()  # the peak number of concurrent requests

    async def post(self, url: str, body: bytes, headers: Mapping[str, str]) -> PostResult:
        delivery = headers["X-Pistage-Delivery"]
        self.open.update([url, "all"])
        try:
            self.most |= self.open
            self.tries[delivery] += 1
            if HANGING in url:
                await asyncio.sleep(limits.NOTICE_TOTAL_S)
                return PostResult(verdict=NoticeState.WAITING, reason="no answer")
            await asyncio.sleep(self.rng.uniform(0.001, 0.2))
            status = self._status(url)
            if status == 204:
                self.taken[delivery].append(body)
            await asyncio.sleep(self.rng.uniform(0.001, 0.2))
            asked_ms = 120_000 if status == 429 else None
            return PostResult(
                verdict=state_after_answer(status), status=status, retry_after_ms=asked_ms, reason=f"{status}"
            )
        finally:
            self.open.subtract([url, "all"])

    def _status(self, url: str) -> int:
        for word, status, share in ((GONE, 404, 1.0), (DOWN, 503, 1.0), (FLAKY, 500, 0.4), (ASKING, 429, 0.5)):
            if word in url and self.rng.random() < share:
                return status
        return 204


class Master(simulated_masters.Master):
    """A simulated replica with the real `Notifier`."""

    def __init__(self, group: Group) -> None:
        super().__init__(group)
        self.service = self.notices = Notifier(self, group.world, rng=random.Random(1))  # type: ignore[arg-type]


class Group(simulated_masters.Group):
    """A simulated cluster with notification channels, in which tests can finish runs."""

    lives_s = (1.0, 3.0, 60.0, 1800.0)
    pauses_s = (0.5, 3.0, 100.0)
    deadliness = 0.05

    def __init__(self, seed: int, *, is_deadly: bool = True) -> None:
        self.runs = 0
        self.world = World(seed)
        super().__init__(Master, seed, START_MS, is_deadly=is_deadly)

    def put(self, name: str, **given: Any) -> None:
        receiver = Receiver(url=f"https://{name}.example/", on=tuple(End), **given)
        assert self.apply(c.PutReceiver(at=1, project="default", owner="o", name=name, receiver=receiver)).error is None

    def end_a_run(self, *notify: Notify) -> str:
        self.runs += 1
        run_id, at = f"r{self.runs}", self.now_ms()
        plan = replace(a_plan(name="night"), notify=notify)
        self.apply(c.SubmitRun(at=at, run_id=run_id, project="default", owner="o", plan=plan, source=""))
        self.apply(c.CancelRun(at=at, run_id=run_id, owner="o", reason="it is over"))
        return run_id

    def rows(self) -> list[tuple[Any, ...]]:
        sql = "SELECT run_id, position, receiver, state, tries, reason, created_at, ended_at FROM delivery"
        return self.db.execute(sql).fetchall()


@pytest.fixture
def group_of() -> Iterator[Callable[..., Group]]:
    groups: list[Group] = []

    def made(seed: int, **given: Any) -> Group:
        groups.append(Group(seed, **given))
        return groups[-1]

    yield made
    for group in groups:
        group.close()


@pytest.mark.parametrize("seed", range(nightly.seeds(1, 12)))
def test_each_notification_is_delivered_or_given_up_under_one_id_across_failovers(
    group_of: Callable[..., Group], seed: int
) -> None:
    group = group_of(seed)
    words = (GOOD, FLAKY, DOWN, GONE, HANGING, ASKING)
    for word in words:
        group.put(word)
    group.elect()
    inline = Notify(url=f"https://{GOOD}.inline.example/", on=tuple(End))
    for _ in range(60):
        group.loop.call_later(group.rng.uniform(0.0, 2 * HOUR), group.end_a_run, inline)
    group.loop.run_until(8 * HOUR)
    group.is_deadly = False
    group.loop.run_until(10 * HOUR)
    rows = group.rows()
    assert len(rows) == 60 * (len(words) + 1)
    by_state: dict[str, Counter[str]] = defaultdict(Counter)
    for run_id, position, receiver, state, tries, reason, created_at, ended_at in rows:
        by_state[receiver or "inline"][state] += 1
        taken = group.world.taken[f"{run_id}-{position}"]
        assert len(set(taken)) <= 1, "a notice says something else at another try"
        assert (state == "delivered") <= bool(taken), "it is recorded as told, and was not"
        assert 1 <= tries <= limits.NOTICE_TRIES_MAX and ended_at > created_at
        assert state == "delivered" or (reason and "bug in Pistage" not in reason)
        group.counts["told twice"] += len(taken) > 1
    assert by_state.keys() == {*words, "inline"}
    for word in (GOOD, "inline", FLAKY, ASKING):
        assert by_state[word].keys() <= {"delivered", "given_up"} and by_state[word]["delivered"] > 50
    assert by_state[GOOD] == by_state["inline"] == {"delivered": 60}
    assert [by_state[word] for word in (DOWN, GONE, HANGING)] == [{"given_up": 60}] * 3
    if seed not in nightly.EXPLORED_SEEDS:
        assert min(group.counts[what] for what in ("leader killed", "told twice")) > 0
    assert max(group.world.most.values()) == group.world.most["all"] <= limits.NOTICES_AT_ONCE
    if seed not in nightly.EXPLORED_SEEDS:
        assert group.counts["proposal lost"] + group.counts["proposal kept"] > 0


def test_hanging_channels_do_not_delay_others(group_of: Callable[..., Group]) -> None:
    group = group_of(1, is_deadly=False)
    hanging = [f"{HANGING}-{number}" for number in range(3)]
    for word in (GOOD, *hanging):
        group.put(word)
    group.elect()
    for number in range(300):
        group.loop.call_later(number * 0.5, group.end_a_run)
    group.loop.run_until(200.0)
    waits = [ended - created for _, _, receiver, _, _, _, created, ended in group.rows() if receiver == GOOD]
    assert len(waits) == 300 and max(waits) < 2_000
    assert [group.world.most[f"https://{word}.example/"] for word in hanging] == [limits.NOTICES_TO_ONE_AT_ONCE] * 3


def test_notifications_in_flight_stay_within_the_limits(group_of: Callable[..., Group]) -> None:
    group = group_of(1, is_deadly=False)
    for number in range(8):
        group.put(f"{HANGING}-{number}")
    group.elect()
    for _ in range(20):
        group.end_a_run()
    group.loop.run_until(100.0)
    assert group.world.most["all"] == share_of(limits.NOTICES_AT_ONCE, of_others=0)  # all belong to one project


def test_notification_older_than_a_day_is_given_up_unsent(group_of: Callable[..., Group]) -> None:
    group = group_of(1, is_deadly=False)
    group.put(GOOD)
    run_id = group.end_a_run()
    group.loop.run_until(25 * HOUR)  # there is no leader
    group.elect()
    group.loop.run_until(25 * HOUR + 10)
    ((_, _, _, state, _, reason, *_),) = group.rows()
    assert (state, reason) == ("given_up", "there was no leader to deliver it within a day")
    assert group.world.tries[f"{run_id}-1"] == 0


def test_notification_is_given_up_if_its_next_try_exceeds_a_day(group_of: Callable[..., Group]) -> None:
    group = group_of(1, is_deadly=False)
    group.put(f"{DOWN}-{ASKING}")
    run_id = group.end_a_run()
    group.loop.run_until(24 * HOUR - 0.5)  # there is no leader
    group.elect()
    group.loop.run_until(24 * HOUR + 10)
    ((_, _, _, state, _, reason, *_),) = group.rows()
    assert (state, reason) == ("given_up", "503; gave up after a day")
    assert group.world.tries[f"{run_id}-1"] == 1


def test_waits_between_tries_follow_the_documented_schedule(group_of: Callable[..., Group]) -> None:
    group = group_of(1, is_deadly=False)
    group.put(DOWN)
    group.elect()
    times: list[float] = []
    send = group.world.post

    async def timed(url: str, body: bytes, headers: Mapping[str, str]) -> PostResult:
        times.append(group.loop.now_s)
        return await send(url, body, headers)

    group.world.post = timed  # type: ignore[method-assign]
    group.end_a_run()
    group.loop.run_until(2 * HOUR)
    waits = [after - before for before, after in itertools.pairwise(times)]
    promised = [1, 4, 16, 64, 256, 600, 600, 600, 600]
    assert len(waits) == len(promised)
    assert all(0.8 * one <= wait <= 1.2 * one + 1.5 for wait, one in zip(waits, promised, strict=True))


def test_unreadable_notification_is_given_up_without_a_crash(group_of: Callable[..., Group]) -> None:
    group = group_of(1, is_deadly=False)
    group.put(GOOD)
    group.put("bad")
    inline = Notify(url=f"https://{GOOD}.inline.example/", on=tuple(End))
    poisoned = [group.end_a_run(inline) for _ in range(3)]
    for run_id, poison in zip(poisoned, ("{{", '{"notify": 7}', "[]"), strict=True):
        group.db.execute("UPDATE run SET plan = ? WHERE id = ?", (poison, run_id))
    group.db.execute("UPDATE receiver SET spec = '{}' WHERE name = 'bad'")
    group.db.execute("UPDATE run SET started_by = '' WHERE id = ?", (poisoned[0],))
    group.elect()
    fine = group.end_a_run()
    group.loop.run_until(60)
    found = {(run_id, receiver): (state, reason) for run_id, _, receiver, state, _, reason, *_ in group.rows()}
    unread = ("given_up", "its stored data cannot be read")
    assert found.pop((poisoned[0], GOOD)) == unread
    assert all(found.pop((run_id, None)) == found.pop((run_id, "bad")) == unread for run_id in poisoned)
    assert found == {(run_id, GOOD): ("delivered", "204") for run_id in (*poisoned[1:], fine)}


def test_bug_in_one_delivery_does_not_affect_other_notifications(
    group_of: Callable[..., Group], caplog: pytest.LogCaptureFixture
) -> None:
    group = group_of(1, is_deadly=False)
    group.put(GOOD)
    group.put(FLAKY)
    send = group.world.post

    async def faulty(url: str, body: bytes, headers: Mapping[str, str]) -> PostResult:
        if FLAKY in url:
            raise RuntimeError(f"a bug at {url}")
        return await send(url, body, headers)

    group.world.post = faulty  # type: ignore[method-assign]
    group.elect()
    group.end_a_run()
    group.loop.run_until(2 * HOUR)
    found = {receiver: (state, reason) for _, _, receiver, state, _, reason, *_ in group.rows()}
    assert found[GOOD][0] == "delivered"
    assert found[FLAKY] == ("given_up", "a bug in Pistage; see the master's log; it was tried 10 times")
    assert "could not be sent: RuntimeError at" in caplog.text and f"{FLAKY}.example" not in caplog.text
