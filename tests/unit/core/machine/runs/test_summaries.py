"""Tests of the quota for the summaries of a run."""

import pytest

from pistage.core import commands as c
from pistage.core import limits
from pistage.core.attempt_events import WrittenSummary
from pistage.core.model import Result
from tests.support.core.machine.cluster import DONE, FAILED, Cluster
from tests.support.core.plans import a_plan, a_task, retrying

FULL = limits.SUMMARY_BYTES_MAX


@pytest.fixture
def cluster() -> Cluster:
    """Return a cluster with two runs. `r1` has room for one more full summary, and `r2` has none stored."""
    cluster = Cluster()
    cluster.register()
    fillers = [f"filler-{index}" for index in range(limits.RUN_SUMMARIES_BYTES_MAX // FULL - 1)]
    plan = a_plan(*(a_task(name, retry=retrying(failure=1)) for name in (*fillers, "a", "b")))
    for run_id in ("r1", "r2"):
        cluster.submit(plan, run_id)
    for name in fillers:
        stored_bytes(cluster, name, FULL)
    return cluster


def stored_bytes(cluster: Cluster, task: str, size: int, result: Result = DONE, run_id: str = "r1") -> int:
    """Run an attempt that writes `size` bytes of summary, and return how many are stored."""
    cluster.now += 3_600_000  # past any delay before a retry
    attempt_id = f"t{cluster.index}"
    key = {
        "at": cluster.now,
        "attempt_id": attempt_id,
        "fence": cluster.assign(task, attempt_id, run_id).value["fence"],
    }
    summary = WrittenSummary(markdown="x" * size)
    cluster.report(c.Accepted(**key, runtime="host"), c.Finished(**key, result=result, summary=summary))
    return cluster.db.execute("SELECT size FROM task_summary WHERE attempt_id = ?", (attempt_id,)).fetchone()[0]


def test_the_summary_that_a_retry_replaces_does_not_count_against_the_quota(cluster: Cluster) -> None:
    assert stored_bytes(cluster, "a", FULL, FAILED) == FULL
    assert stored_bytes(cluster, "a", FULL) == FULL
    assert stored_bytes(cluster, "b", FULL) == 0


def test_each_run_has_its_own_quota(cluster: Cluster) -> None:
    stored_bytes(cluster, "a", FULL)
    assert stored_bytes(cluster, "b", FULL + 1, run_id="r2") == FULL


@pytest.mark.parametrize(("size", "counted"), [(0, 0), (1, limits.KIB), (2_000, 2_000)])
def test_a_summary_counts_as_at_least_1_kib_unless_it_is_empty(cluster: Cluster, size: int, counted: int) -> None:
    stored_bytes(cluster, "a", size)
    assert stored_bytes(cluster, "b", FULL) == FULL - counted
