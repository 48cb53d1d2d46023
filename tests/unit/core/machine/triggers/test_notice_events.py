"""Tests of two notification events: `fixed` (a failing pipeline passes again) and `missed` (a schedule did not run).

An occurrence is one scheduled time of a cron schedule; it is missed or skipped if it starts no run. A channel is a
destination that subscribes to events.
"""

import json
import random
from dataclasses import replace
from typing import Any

import pytest

from pistage.core import commands as c
from pistage.core.commands import versions
from pistage.core.cron import Schedule
from pistage.core.notices import End, NoticeEvent, NoticeState, Notify, Receiver
from pistage.core.plans.git import GitEvent, GitFacts
from pistage.core.plans.scheduled_time import ScheduledTime
from tests.support.core.machine.cluster import DONE, FAILED, Cluster
from tests.support.core.machine.fires import decided_until, fence, fire
from tests.support.core.plans import a_plan, a_task

MINUTE, HOUR = 60_000, 3_600_000
URL = "https://example.org/x"


def put(cluster: Cluster, name: str, **given: Any) -> None:
    receiver = Receiver(url=URL, **({"on": ()} | given))
    cluster.apply(c.PutReceiver(at=cluster.now, project="default", owner="o", name=name, receiver=receiver))


@pytest.fixture(autouse=True)
def _upgraded(cluster: Cluster) -> None:
    cluster.apply(c.RaiseVersion(at=cluster.now, command_version=versions.NEWEST))
    cluster.register()
    put(cluster, "ops", on_events=tuple(NoticeEvent))


def fixes(cluster: Cluster) -> list[str]:
    sql = "SELECT run_id FROM delivery WHERE receiver = 'ops' AND is_fixed ORDER BY run_id"
    return [run_id for (run_id,) in cluster.db.execute(sql)]


def end(cluster: Cluster, run_id: str, *, passes: bool) -> None:
    cluster.run_to("main", DONE if passes else FAILED, run_id)
    assert cluster.run(run_id)[0] == ("succeeded" if passes else "failed")


def retry(cluster: Cluster, run_id: str, of: str) -> None:
    assert cluster.apply(c.RetryRun(at=cluster.now, run_id=run_id, retry_of=of, owner="o")).error is None


@pytest.mark.parametrize("seed", range(5))
def test_run_is_a_fix_if_it_turns_the_latest_result_of_its_branch_from_failed_to_passed(
    cluster: Cluster, seed: int
) -> None:
    rng = random.Random(seed)
    commit_of: dict[str, tuple[str, int]] = {}
    running: list[str] = []
    results: list[tuple[str, int, int, bool]] = []  # branch, commit, finishing order, and whether the run passed
    expected = []
    for step in range(120):
        run_id, ended = f"r{step:03}", sorted(commit_of.keys() - set(running))
        if len(running) < 3 and rng.random() < 0.5:
            retriable = [one for one in ended if all(commit_of[one] != commit_of[other] for other in running)]
            if retriable and rng.random() < 0.4:
                retry(cluster, run_id, of := rng.choice(retriable[-3:]))
                commit_of[run_id] = commit_of[of]
            else:
                commit_of[run_id] = (rng.choice("ab"), step)
                git = GitFacts(repository="", event=GitEvent.LOCAL, commit="0" * 40, branch=commit_of[run_id][0])
                cluster.submit(replace(a_plan(), git=git), run_id)
            running.append(run_id)
        elif running and rng.random() < 0.15:
            cluster.apply(c.CancelRun(at=cluster.now, run_id=running.pop(), owner="o", reason="enough"))
        elif running:
            end(cluster, run_id := running.pop(rng.randrange(len(running))), passes=(passes := rng.random() < 0.5))
            branch = commit_of[run_id][0]
            before = max((one for one in results if one[0] == branch), default=None)
            results.append((*commit_of[run_id], step, passes))
            after = max(one for one in results if one[0] == branch)
            expected += [run_id] if before and not before[3] and after[3] else []
    assert fixes(cluster) == sorted(expected) != []


@pytest.mark.parametrize("mark", ["is_untrusted = 1", "is_backfill = 1"])
def test_an_untrusted_run_or_a_backfill_neither_causes_nor_hides_a_fix(cluster: Cluster, mark: str) -> None:
    for run_id, passes in (("1 marked", False), ("2", True), ("3", False), ("4 marked", True), ("5", True)):
        cluster.submit(run_id=run_id)
        cluster.db.execute(f"UPDATE run SET {mark} WHERE id LIKE '% marked'")
        end(cluster, run_id, passes=passes)
    assert fixes(cluster) == ["5"]


def test_a_failure_of_a_schedule_is_fixed_only_by_a_run_of_that_schedule(cluster: Cluster) -> None:
    for run_id, schedule in (("1", "eu"), ("2", "us"), ("3", "")):
        cluster.submit(a_plan().for_time(ScheduledTime(at="", schedule_id=schedule)), run_id)
        end(cluster, run_id, passes=schedule != "eu")
    retry(cluster, "4", "1")
    end(cluster, "4", passes=True)
    assert fixes(cluster) == ["4"]


def test_debugged_or_entirely_skipped_run_is_not_a_fix(cluster: Cluster) -> None:
    for run_id, passes in (("1", False), ("2", True), ("4", True)):
        cluster.submit(run_id=run_id)
        cluster.db.execute("""UPDATE run SET debugged = '{"by":["ada"],"at":1,"run":"","task":""}' WHERE id = '2'""")
        end(cluster, run_id, passes=passes)
        cluster.submit(a_plan(a_task(skip_reason="not today")), f"skipped after {run_id}")
    assert fixes(cluster) == ["4"]


def test_channels_are_notified_once_and_only_of_their_subscribed_events(cluster: Cluster) -> None:
    put(cluster, "both", on=(End.SUCCEEDED,), on_events=(NoticeEvent.FIXED,))
    put(cluster, "failures", on=(End.FAILED,))
    for run_id, passes in (("1", False), ("2", True)):
        cluster.submit(run_id=run_id)
        end(cluster, run_id, passes=passes)
    told = cluster.db.execute("SELECT run_id, receiver FROM delivery ORDER BY run_id, position").fetchall()
    assert told == [("1", "failures"), ("2", "both"), ("2", "ops")]
    put(cluster, "always", on=tuple(End))
    schedule(cluster)
    fire(cluster, MINUTE, plan=None)
    assert [receiver for receiver, _ in missed(cluster)] == ["ops"]


def schedule(cluster: Cluster) -> None:
    new = (c.NewSchedule(id="id-night", name="night", schedule=Schedule(cron="* * * * *")),)
    about = {"project": "default", "owner": "o", "definition": "night", "source": ""}
    cluster.apply(c.PutSchedules(at=cluster.now, since=cluster.now, schedules=new, **about))


def missed(cluster: Cluster) -> list[tuple[str | None, dict[str, Any]]]:
    rows = cluster.db.execute("SELECT receiver, missed FROM delivery WHERE run_id = 'id-night' ORDER BY position")
    return [(receiver, json.loads(text)) for receiver, text in rows]


@pytest.mark.parametrize(("is_stuck", "minutes"), [(True, [20, 1_400]), (False, list(range(20, 1_500, 60)))])
def test_notifications_about_repeatedly_skipped_occurrences_are_rate_limited(
    cluster: Cluster, is_stuck: bool, minutes: list[int]
) -> None:
    schedule(cluster)
    for minute in range(10, 1_500, 10):
        cluster.now = minute * MINUTE
        fire(cluster, cluster.now)
        if not is_stuck and minute % 20 == 0:
            end(cluster, f"run-night-{cluster.now - 10 * MINUTE}", passes=True)
    assert [one["first"] // MINUTE for _, one in missed(cluster)] == minutes


def test_schedule_that_keeps_skipping_notifies_the_channels_for_failures_once(cluster: Cluster) -> None:
    put(cluster, "failures", on=(End.FAILED,))
    schedule(cluster)
    for minute in range(1, 10):
        cluster.now = minute * MINUTE
        fire(cluster, cluster.now)
    assert [(name, one["first"] // MINUTE) for name, one in missed(cluster)] == [("ops", 2), ("failures", 4)]


def test_occurrences_skipped_by_one_command_are_counted_together(cluster: Cluster) -> None:
    schedule(cluster)
    times = [decided_until(cluster), *range(MINUTE, 9 * MINUTE, MINUTE)]
    known = {"schedule_id": "id-night", "fence": fence(cluster), "plan": 0}
    fires = tuple(c.Fire(**known, after=times[n], nominal=at, run_id=f"r{n}") for n, at in enumerate(times[1:]))
    cluster.apply(c.FireSchedules(at=9 * MINUTE, plans=(c.FirePlan(plan=a_plan()),), fires=fires))
    ((_, one),) = missed(cluster)
    assert (one["first"], one["last"], one["count"], one["pipeline"]) == (2 * MINUTE, 8 * MINUTE, 7, "demo")


def test_missed_occurrences_notify_the_channels_of_the_pipeline(cluster: Cluster) -> None:
    put(cluster, "ops", on_events=(NoticeEvent.MISSED,), pipelines=("other",))
    put(cluster, "data", on_events=(NoticeEvent.MISSED,), pipelines=("Sales",))
    schedule(cluster)
    notify = (Notify(url=URL), Notify(url=URL + "2", on_events=(NoticeEvent.MISSED,)))
    for day in (1, 2):
        cluster.now = day * 24 * HOUR
        fire(cluster, cluster.now, plan=None, pipeline="Sales", notify=notify)
        assert [receiver for receiver, _ in missed(cluster)] == [None, "data"]
        for position in (2 * day - 1, 2 * day):
            done = c.RecordTry(at=1, run_id="id-night", position=position, number=1, verdict=NoticeState.DELIVERED)
            assert cluster.apply(done).error is None
    cluster.apply(c.DeleteSchedule(at=cluster.now, project="default", name="night"))
    assert missed(cluster) == []
