"""Tests that a backfill (running a schedule for past dates) does not cause the schedule's regular runs to be dropped.

Both share a concurrency group, whose overflow policy rejects or cancels runs over the limit. The policy must spare
regular runs that overlap only because the backfill delayed them.
"""

from dataclasses import replace

import pytest

from pistage.core import commands as c
from pistage.core.commands import versions
from pistage.core.cron import Schedule
from pistage.core.plans.plan import Concurrency, Overflow
from pistage.core.plans.scheduled_time import ScheduledTime
from tests.support.core.machine.cluster import Cluster
from tests.support.core.machine.fires import fire, history
from tests.support.core.plans import a_plan

pytestmark = pytest.mark.parametrize("overflow", [Overflow.REFUSE, Overflow.CANCEL_OLD])

PERIOD_S = 10


def play(cluster: Cluster, overflow: Overflow, *, old_s: int, regular_s: int, limit: int = 1) -> None:
    """Simulate 20 occurrences, with backfill runs filling the group just before the first.

    Each run starts as soon as the group has capacity.
    """
    cluster.apply(c.RaiseVersion(at=cluster.now, command_version=versions.NEWEST))
    cluster.register()
    new = (c.NewSchedule(id="id-night", name="night", schedule=Schedule(cron="*/10 * * * * *")),)
    cluster.apply(c.PutSchedules(since=1, project="default", owner="o", definition="night", source="", schedules=new))
    plan = replace(a_plan(name="night"), concurrency=Concurrency(group="g", limit=limit, overflow=overflow))
    for number in range(limit):
        cluster.submit(plan.for_time(ScheduledTime(at="", is_backfill=True)), f"old {number}")
    running: dict[str, tuple[int, int]] = {}
    for second in range(PERIOD_S - 1, 20 * PERIOD_S + 1):
        cluster.now = second * 1000
        for run_id, (end, fence) in list(running.items()):
            if end == second or run_id in runs_where(cluster, "cancel_reason IS NOT NULL"):
                cluster.finish(run_id, fence)
                del running[run_id]
        if second % PERIOD_S == 0:
            assert fire(cluster, cluster.now, plan=plan) == ""
        for run_id in runs_where(cluster, "state = 'queued'")[: limit - len(running)]:
            fence = int(str(cluster.assign("main", run_id, run_id).value["fence"]))
            running[run_id] = (second + (old_s if run_id.startswith("old") else regular_s), fence)


def runs_where(cluster: Cluster, condition: str) -> list[str]:
    return [run_id for (run_id,) in cluster.db.execute(f"SELECT id FROM run WHERE {condition} ORDER BY number")]


def displaced(cluster: Cluster) -> int:
    skipped = [one for one in history(cluster) if one[1] != "ran"]
    return len(skipped) + len(runs_where(cluster, "cancel_reason IS NOT NULL"))


@pytest.mark.parametrize(("old_s", "regular_s", "limit"), [(6, 6, 1), (9, 9, 1), (41, 4, 1), (45, 8, 1), (35, 17, 2)])
def test_regular_runs_delayed_only_by_a_backfill_are_not_dropped(
    cluster: Cluster, overflow: Overflow, old_s: int, regular_s: int, limit: int
) -> None:
    play(cluster, overflow, old_s=old_s, regular_s=regular_s, limit=limit)
    assert displaced(cluster) == 0


@pytest.mark.parametrize("regular_s", [13, 25, 1000])
def test_overflow_policy_applies_again_if_regular_runs_overlap_without_a_backfill(
    cluster: Cluster, overflow: Overflow, regular_s: int
) -> None:
    play(cluster, overflow, old_s=5, regular_s=regular_s)
    assert displaced(cluster) >= 5  # every second one of the last ten occurrences
    assert runs_where(cluster, "created_at > 100000 AND started_at > created_at + 1000") == []
