"""Tests of the timings that the masters record: a task's wait time and duration, and the last backup's age.

An attempt is one execution of a task.
"""

from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest

from pistage.core import commands as c
from pistage.core.commands import versions
from pistage.core.machine import meta
from pistage.core.model import Result, State
from pistage.core.plans.plan import FailureClass
from tests.support.core.machine.cluster import DONE, FAILED, Cluster
from tests.support.core.plans import a_plan, a_task, retrying


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    """Yield a cluster with a task that has been ready since time 1,000."""
    made = Cluster()
    with closing(made.db):
        made.apply(c.RaiseVersion(command_version=versions.NEWEST))
        made.register()
        made.submit(a_plan(a_task(retry=retrying(lost=1))))
        yield made


def accepted(cluster: Cluster, at: int, attempt_id: str = "t1") -> dict[str, Any]:
    cluster.now = at
    key: dict[str, Any] = {"attempt_id": attempt_id, "fence": cluster.assign(attempt_id=attempt_id).index}
    assert timings(cluster, c.Accepted(**key, at=at, runtime="docker")) == []
    return key


def timings(cluster: Cluster, *events: c.AttemptEvent) -> list[tuple[str, int]]:
    return [(one.kind, one.elapsed_ms) for one in cluster.report(*events).timings]


def test_wait_time_includes_waiting_for_a_node_but_not_pulls(cluster: Cluster) -> None:
    key = accepted(cluster, 2_000)
    events = (
        c.AttemptWaits(**key, at=2_100, reason="no node"),
        c.AttemptWaits(**key, at=5_000, reason=""),
        c.AttemptWaits(**key, at=5_100, reason="pulls", is_pull=True),
        c.AttemptWaits(**key, at=7_000, reason="", is_pull=True),
        c.StepFinished(**key, at=7_000, step="1", result=Result(state=State.SKIPPED)),
        c.StepStarted(**key, at=7_100, step="2"),
        c.StepStarted(**key, at=7_200, step="3"),
    )
    end = c.Finished(**key, at=15_000, result=DONE)

    assert timings(cluster, *events) == [("wait", 4_000)]
    assert timings(cluster, *events, end, end) == [("duration", 10_000)]


def test_an_attempt_that_never_starts_a_step_is_not_measured(cluster: Cluster) -> None:
    assert timings(cluster, c.Finished(**accepted(cluster, 2_000), at=3_000, result=FAILED)) == []


def test_wait_time_of_a_retry_is_measured_from_the_end_of_its_backoff(cluster: Cluster) -> None:
    key, lost = accepted(cluster, 2_000), Result(state=State.LOST, failure=FailureClass.LOST)
    events = c.StepStarted(**key, at=2_000, step="1"), c.Finished(**key, at=2_500, result=lost)
    assert timings(cluster, *events) == [("wait", 1_000), ("duration", 500)]

    (ready_at,) = cluster.db.execute("SELECT ready_at FROM task").fetchone()
    key = accepted(cluster, ready_at + 70, "t2")
    assert timings(cluster, c.StepStarted(**key, at=cluster.now, step="1")) == [("wait", 70)]


def test_backup_keeps_its_age_after_a_clock_correction(cluster: Cluster) -> None:
    cluster.apply(c.RecordBackup(at=900_000))
    cluster.apply(c.TurnBack(at=5_000, was=901_000))

    assert meta.get(cluster.db, meta.BACKUP_AT) == "4000"
