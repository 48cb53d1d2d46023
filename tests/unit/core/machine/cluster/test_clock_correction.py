"""Tests of correcting the cluster's time after a master's clock was ahead.

The state machine moves the Raft log's time back, and shifts all deadlines with it. An occurrence is one scheduled time
of a cron schedule, and a request key makes a submission idempotent.
"""

from collections.abc import Iterator
from dataclasses import replace

import pytest

from pistage.core import commands as c
from pistage.core.commands import PutReceiver, RecordTry, TurnBack
from pistage.core.cron import Overlap, Schedule
from pistage.core.notices import End, NoticeState, Receiver
from tests.support.core.machine.cluster import Cluster
from tests.support.core.machine.fires import decided_until, fence, fire, history
from tests.support.core.plans import a_plan

NOW = 10_000_000
HOUR = 3_600_000
AHEAD = NOW + HOUR


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    cluster = Cluster()
    cluster.now = AHEAD
    yield cluster
    cluster.db.close()


def turn_back(cluster: Cluster) -> None:
    assert cluster.apply(TurnBack(at=NOW, was=AHEAD)).error is None


def test_deadlines_keep_their_remaining_time_after_a_correction(cluster: Cluster) -> None:
    cluster.apply(
        PutReceiver(
            at=AHEAD,
            project="default",
            owner="o",
            name="ops",
            receiver=Receiver(url="https://a.example/", on=tuple(End)),
        )
    )
    cluster.submit(run_id="ended")
    cluster.apply(c.CancelRun(at=AHEAD, run_id="ended", owner="o", reason="enough"))
    again = RecordTry(
        at=AHEAD, run_id="ended", position=1, number=1, verdict=NoticeState.WAITING, due_at=AHEAD + 60_000
    )
    assert cluster.apply(again).error is None
    cluster.submit(run_id="waits")
    cluster.db.execute("UPDATE task SET ready_at = ? WHERE run_id = 'waits'", (AHEAD + 60_000,))
    cluster.apply(c.PauseLosses(at=AHEAD, until=AHEAD + 60_000, reason="many are silent"))
    turn_back(cluster)
    for sql in (
        "SELECT ready_at FROM task WHERE run_id = 'waits'",
        "SELECT due_at FROM delivery",
        "SELECT CAST(value AS INTEGER) FROM meta WHERE key = 'losses_paused_until'",
    ):
        assert cluster.db.execute(sql).fetchone() == (NOW + 60_000,), sql


def test_failed_notification_is_not_dated_in_the_future_after_a_correction(cluster: Cluster) -> None:
    cluster.db.execute("INSERT INTO failing_notice VALUES ('default', '', 'CI', 0, 'it answered 404', ?)", (AHEAD,))
    turn_back(cluster)
    assert cluster.db.execute("SELECT at FROM failing_notice").fetchall() == [(NOW,)]


def test_request_keys_last_a_day_of_the_corrected_time(cluster: Cluster) -> None:
    submit = c.SubmitRun(at=AHEAD, run_id="r1", project="default", owner="o", plan=a_plan(), source="", request_key="k")
    cluster.apply(submit)
    turn_back(cluster)
    later = NOW + 24 * HOUR
    assert cluster.apply(replace(submit, at=later - 1, run_id="r2")).value["run_id"] == "r1"
    assert cluster.apply(replace(submit, at=later + 1, run_id="r2")).value["run_id"] == "r2"


def test_occurrence_that_ran_early_does_not_run_again(cluster: Cluster) -> None:
    new = c.NewSchedule(id="id-night", name="night", schedule=Schedule(cron="* * * * *", overlap=Overlap.QUEUE))
    cluster.apply(
        c.PutSchedules(
            at=NOW, since=NOW, project="default", owner="o", definition="night", schedules=(new,), source="x"
        )
    )
    fire(cluster, NOW + 60_000, plan=None, until=AHEAD - 60_000, count=58, reason="no leader")
    fire(cluster, AHEAD)
    turn_back(cluster)
    assert (decided_until(cluster), history(cluster)) == (NOW, [])
    cluster.now = NOW + 60_000
    assert fire(cluster, NOW + 60_000) == ""
    cluster.now = AHEAD
    assert fire(cluster, AHEAD, run_id="second") == ""
    assert history(cluster) == [
        (NOW + 60_000, "ran", ""),
        (AHEAD, "ran", "it ran before its time, when a clock was ahead"),
    ]
    made = cluster.db.execute("SELECT id FROM run ORDER BY nominal").fetchall()
    assert made == [(f"run-night-{NOW + 60_000}",), (f"run-night-{AHEAD}",)]
    assert fence(cluster)


def test_occurrence_that_ran_early_gets_no_second_run_as_part_of_a_missed_range(cluster: Cluster) -> None:
    new = c.NewSchedule(id="id-night", name="night", schedule=Schedule(cron="0 * * * *"))
    given = {"project": "default", "owner": "o", "definition": "night", "source": "x"}
    cluster.apply(c.PutSchedules(at=NOW, since=NOW, schedules=(new,), **given))
    fire(cluster, AHEAD)
    turn_back(cluster)
    cluster.now = AHEAD + 5 * HOUR
    refused = replace(a_plan(), refusal="it cannot be planned")
    assert fire(cluster, AHEAD, plan=refused, until=AHEAD + 4 * HOUR, count=5, run_id="second") == ""
    assert cluster.db.execute("SELECT id FROM run").fetchall() == [(f"run-night-{AHEAD}",)]


def test_cleanup_deadlines_are_shifted_with_the_corrected_time(cluster: Cluster) -> None:
    cluster.submit()
    cluster.db.execute("UPDATE task SET cleanup_until = ?", (AHEAD + 300_000,))
    turn_back(cluster)
    assert cluster.db.execute("SELECT cleanup_until FROM task").fetchone() == (NOW + 300_000,)


def test_the_time_of_the_log_can_only_be_turned_back() -> None:
    with pytest.raises(ValueError, match="before `was`"):
        TurnBack(at=AHEAD, was=NOW)
