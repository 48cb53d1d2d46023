"""Tests of which removed schedule a new one continues, and of what it inherits."""

from typing import Any

import pytest

from pistage.core import commands as c
from pistage.core import limits
from pistage.core.cron import Schedule
from pistage.core.machine.schedule_history.removed_schedules import ScheduleIdentity
from pistage.core.machine.triggers.schedules import PAUSED_BY_HAND
from pistage.core.plans.scheduled_time import ScheduledTime
from pistage.value import replace
from tests.support.core.machine.local_replica import LocalReplica
from tests.support.core.plans import a_plan


def put(replica: LocalReplica, at: int, *names: str, project: str = "default") -> None:
    """Replace the schedules of one pipeline. A new schedule's id is its name and the time."""
    new = tuple(c.NewSchedule(id=f"{name}{at}", name=name, schedule=Schedule(cron="@hourly")) for name in names)
    replica.apply(c.PutSchedules(at=at, since=0, project=project, owner="o", definition="Orders", schedules=new))


@pytest.mark.parametrize(
    ("fields", "is_related"),
    [
        ({"name": "old"}, True),
        ({"key": "old"}, False),
        ({"pipeline": "old"}, False),
        ({"pipeline": "old", "key": "old"}, True),
        ({"pipeline": "old", "parameters": "old"}, True),
        ({"pipeline": "old", "name": "old", "repository_id": "other"}, True),
        ({"parameters": "old"}, False),
        ({"pipeline": ""}, False),
        ({"pipeline": "", "parameters": "old"}, True),
    ],
)
def test_what_a_schedule_must_share_with_a_removed_one(fields: dict[str, Any], is_related: bool) -> None:
    old = ScheduleIdentity(name="old", key="old", parameters="old", pipeline="old", lines=(1, 2, 3, 4))
    new = ScheduleIdentity(name="new", key="new", parameters="new", pipeline="new", lines=(1, 2, 3, 5))
    assert (replace(new, **fields).likeness(old, is_same_push=True) is not None) is is_related


def test_each_schedule_continues_the_best_match_in_its_own_project() -> None:
    replica = LocalReplica()
    replica.apply(c.PutProject(name="web", owner="o"))
    for at, names in enumerate(("a", "ab", "a", ""), 1):
        put(replica, at, *names)
    put(replica, 5, "a", project="web")
    put(replica, 6, "b", "a")
    rows = replica.db.execute("SELECT name, id, created_at FROM schedule ORDER BY created_at").fetchall()
    assert rows == [("a", "a1", 1), ("b", "b2", 2), ("a", "a5", 5)]


def test_a_pause_outlasts_a_rename_but_not_a_removal() -> None:
    put(replica := LocalReplica(), 1, "a")
    replica.db.execute("UPDATE schedule SET paused_reason = ?", (PAUSED_BY_HAND,))
    for at, names, reasons in ((2, "b", [(PAUSED_BY_HAND,)]), (3, "", []), (4, "b", [("",)])):
        put(replica, at, *names)
        assert replica.db.execute("SELECT paused_reason FROM schedule").fetchall() == reasons


def test_deleting_a_history_spares_other_schedules(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "FORMER_SCHEDULES_KEPT", 0)
    put(replica := LocalReplica(), 1, "a", "b")
    hour = {"previous": "1970-01-01T00:00:00Z", "at": "1970-01-01T01:00:00Z", "nominal": 3_600_000}
    for one in ("a1", "b1"):
        replica.submit(a_plan().for_time(ScheduledTime(schedule_id=one, is_backfill=True, **hour)), one)
    put(replica, 2, "b")
    assert replica.db.execute("SELECT schedule_id FROM time_result").fetchall() == [("b1",)]
