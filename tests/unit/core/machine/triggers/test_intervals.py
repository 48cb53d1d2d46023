"""Tests of the run history of cron schedules in the masters' state machine.

The history stores the time interval and the result of each scheduled run. It must survive an upgrade, and follow a
schedule or pipeline file that is removed, recreated or renamed.
"""

from typing import Any

import pytest

from pistage.core import commands as c
from pistage.core import limits
from pistage.core.cron import Schedule
from pistage.core.machine.schedule_history.removed_schedules import identity_of
from pistage.core.plans.scheduled_time import ScheduledTime
from tests.support.core.machine.cluster import Cluster
from tests.support.core.plans import a_plan

HOUR = 3_600_000
ROWS = "SELECT nominal, since, day, cron, timezone FROM time_result ORDER BY nominal"


def a_cluster(version: int) -> Cluster:
    cluster = Cluster()
    cluster.apply(c.RaiseVersion(command_version=version))
    put(cluster, "first")
    return cluster


def put(cluster: Cluster, schedule_id: str, name: str = "Orders") -> None:
    new = c.NewSchedule(id=schedule_id, name=name, schedule=Schedule(cron="@hourly"))
    assert (
        cluster.apply(c.PutSchedules(since=0, project="default", owner="o", definition=name, schedules=(new,))).error
        is None
    )


def run(cluster: Cluster, previous: int, hour: int, **more: Any) -> Any:
    texts = {"previous": f"1970-01-01T{previous:02}:00:00Z", "at": f"1970-01-01T{hour:02}:00:00Z"}
    time = ScheduledTime(schedule_id="first", nominal=hour * HOUR, is_backfill=True, **texts, **more)
    return cluster.submit(a_plan().for_time(time), f"r{hour}").error


def test_upgrade_derives_intervals_from_the_remaining_plans() -> None:
    cluster = a_cluster(5)
    run(cluster, 1, 2)
    run(cluster, 2, 3)
    cluster.db.execute("DELETE FROM run WHERE id = 'r2'")
    assert [row[1:] for row in cluster.db.execute(ROWS)] == [(None,) * 4] * 2  # as on a master of version 5
    cluster.apply(c.RaiseVersion(command_version=6))
    assert cluster.db.execute(ROWS).fetchall() == [
        (2 * HOUR, None, None, "@hourly", "UTC"),
        (3 * HOUR, 2 * HOUR, "1970-01-01", "@hourly", "UTC"),
    ]


def test_an_interval_that_overlaps_a_stored_one_is_refused() -> None:
    cluster = a_cluster(6)
    assert run(cluster, 2, 4, cron="@hourly") is None
    for previous, hour in ((1, 3), (3, 5), (1, 5)):
        assert "has covered a part" in run(cluster, previous, hour, cron="@hourly").message
    assert [run(cluster, *hours, cron="@hourly") for hours in ((1, 2), (4, 5))] == [None, None]


@pytest.mark.parametrize(("version", "schedule_id", "results"), [(5, "second", 0), (6, "first", 1)])
def test_recreated_schedule_gets_its_results_back(version: int, schedule_id: str, results: int) -> None:
    cluster = a_cluster(version)
    run(cluster, 1, 2)
    cluster.apply(c.DeleteSchedule(project="default", name="Orders"))
    put(cluster, "second")
    assert cluster.db.execute("SELECT id, results FROM schedule").fetchall() == [(schedule_id, results)]
    assert len(cluster.db.execute(ROWS).fetchall()) == results


def test_only_the_latest_removed_schedules_keep_their_results(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "FORMER_SCHEDULES_KEPT", 1)
    cluster = a_cluster(6)
    run(cluster, 1, 2)
    put(cluster, "other", "Other")
    for at, name in enumerate(("Orders", "Other")):
        cluster.apply(c.DeleteSchedule(at=at, project="default", name=name))
    assert cluster.db.execute(ROWS).fetchall() == []


@pytest.mark.parametrize(
    ("repository", "source", "is_related"),
    [
        ("shop", "name: 'Orders' # daily\nrun: load --all\n", True),
        ("shop", "name: Sales\nrun: load\n", True),
        ("shop", "name: Sales\nrun: report\n", False),
        ("other", "name: Orders\nrun: load\n", False),
    ],
)
def test_a_renamed_file_is_recognized_by_its_name_or_its_content(
    repository: str, source: str, is_related: bool
) -> None:
    spec = '{"cron": "@daily"}'
    former = identity_of("night", ' ["shop", "night.yaml", ""]', spec, "shop", "name: Orders\nrun: load\n")
    new = identity_of("orders", f' ["{repository}", "orders.yaml", ""]', spec, repository, source)
    assert (new.likeness(former) is not None) is is_related


UNNAMED = "schedule: '@daily'\nimage: alpine\nretry: 0\nrun: load orders\n"


@pytest.mark.parametrize(
    ("source", "is_related"),
    [
        (UNNAMED.replace("@daily", "30 3 * * *"), True),
        (f"# Loads the orders.\nname: Orders\n{UNNAMED}timeout: 1h\n", True),
        (UNNAMED.replace("load orders", "send mail"), False),
    ],
)
def test_unnamed_file_is_recognized_if_one_push_renames_and_edits_it(source: str, is_related: bool) -> None:
    former = identity_of("night", ' ["shop", "night.yaml", ""]', "{}", "shop", UNNAMED)
    new = identity_of("orders", ' ["shop", "orders.yaml", ""]', "{}", "shop", source)
    assert (new.likeness(former, is_same_push=True) is not None) is is_related
    assert new.likeness(former) is None


@pytest.mark.parametrize(("source", "is_related"), [(UNNAMED, True), ("schedule: '@daily'\nrun: other\n", False)])
def test_same_named_repository_inherits_history_only_for_the_same_pipeline(source: str, is_related: bool) -> None:
    former = identity_of("shop/night", ' ["old", "night.yaml", ""]', "{}", "old", UNNAMED)
    new = identity_of("shop/night", ' ["new", "night.yaml", ""]', "{}", "new", source)
    assert (new.likeness(former) is not None) is is_related


def test_a_removed_project_leaves_no_history() -> None:
    cluster = a_cluster(6)
    cluster.apply(c.PutProject(name="web", owner="o"))
    new = c.NewSchedule(id="web", name="Orders", schedule=Schedule(cron="@hourly"))
    assert (
        cluster.apply(c.PutSchedules(since=0, project="web", owner="o", definition="O", schedules=(new,))).error is None
    )
    assert cluster.apply(c.RemoveProject(name="web", is_purged=True)).error is None
    assert cluster.db.execute("SELECT id FROM former_schedule").fetchall() == []
