"""Tests of removing runs in the state machine: a finished run is deleted completely unless it is still needed."""

from collections.abc import Iterator

import pytest

from pistage.core import commands as c
from pistage.core import machine
from pistage.core.commands import versions
from pistage.core.retention import REMOVALS_KNOWN_MS, Drop, Retention
from tests.support.core.machine.cluster import DONE, FAILED, Cluster
from tests.support.core.plans import a_plan, a_task


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    cluster = Cluster()
    cluster.register()
    yield cluster
    cluster.db.close()


def remove(cluster: Cluster, *run_ids: str) -> machine.Outcome:
    removals = tuple(Drop(run_id=run_id, reason="asked for") for run_id in run_ids)
    return cluster.apply(c.RemoveRuns(at=cluster.now, removals=removals, owner="o"))


def mentions(cluster: Cluster, run_id: str) -> set[str]:
    """Return the tables that still mention the run."""
    tables = [name for (name,) in cluster.db.execute("SELECT name FROM sqlite_master WHERE type = 'table'")]
    return {
        name for name in tables if any(run_id in map(str, row) for row in cluster.db.execute(f"SELECT * FROM {name}"))
    }


def test_only_the_id_of_a_removed_run_is_left(cluster: Cluster) -> None:
    cluster.submit()
    cluster.submit(run_id="r2")
    cluster.run_to("main", DONE)
    assert {"run", "task", "attempt", "event"} <= mentions(cluster, "r1")
    outcome = remove(cluster, "r1")
    assert (outcome.value, outcome.dropped) == ({"removed": ["r1"], "refused": {}}, ("r1",))
    assert mentions(cluster, "r1") == {"removed_run"}
    assert {"run", "task", "event"} <= mentions(cluster, "r2")
    assert cluster.submit(run_id="r3").value["number"] == 3  # run numbers are never reused


def test_removal_of_a_needed_run_is_rejected_with_a_reason(cluster: Cluster) -> None:
    cluster.submit()
    cluster.submit(a_plan(a_task("a"), a_task("b", needs=("a",))), run_id="r2")
    cluster.run_to("a", DONE, run_id="r2")
    cluster.run_to("b", FAILED, run_id="r2")
    cluster.apply(c.RetryRun(at=cluster.now, run_id="r3", retry_of="r2", owner="o", kept=("a",)))
    cluster.submit(run_id="r4")
    cluster.run_to("main", DONE, run_id="r4")
    cluster.apply(c.PinRun(at=cluster.now, run_id="r4", is_pinned=True, owner="o"))
    outcome = remove(cluster, "r1", "r2", "r4", "r9")
    assert outcome.value["removed"] == []
    assert {run_id: reason for run_id, (reason, _) in outcome.value["refused"].items()} == {
        "r1": "it is queued",
        "r2": "a retry of it shows tasks that were kept from it",
        "r4": "it is pinned",
        "r9": "it is not there",
    }


def test_logs_archived_after_removal_are_recorded_for_deletion(cluster: Cluster) -> None:
    cluster.submit()
    cluster.run_to("main", DONE)
    remove(cluster, "r1")
    archive = c.ArchiveOutput(at=cluster.now, run_ids=("r1", "r9"), url="s3://a/b", place="p")
    assert cluster.apply(archive).error is None
    assert cluster.db.execute("SELECT run_id FROM archived").fetchall() == [("r1",)]


def test_removals_are_remembered_for_a_limited_time(cluster: Cluster) -> None:
    for run_id in ("r1", "r2"):
        cluster.submit(run_id=run_id)
        cluster.run_to("main", DONE, run_id=run_id)
    remove(cluster, "r1")
    cluster.now += REMOVALS_KNOWN_MS + 1
    remove(cluster, "r2")
    assert cluster.db.execute("SELECT id FROM removed_run").fetchall() == [("r2",)]


def test_run_history_retention_requires_upgraded_masters() -> None:
    said = {"at": 1, "project": "default", "name": "*"}
    assert versions.version_of(c.PutRetention(**said, retention=Retention())) == 1
    assert versions.version_of(c.PutRetention(**said, retention=Retention(history_runs_max=5))) == 2
