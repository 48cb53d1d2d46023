"""Tests of log retention records in the masters' state machine: log sizes, retention settings, deletion and archiving.

Logs are "dropped" when retention deletes them, and a user can pin a run to prevent that.
"""

from collections.abc import Iterator

import pytest

from pistage.core import commands as c
from pistage.core import machine
from pistage.core.model import Result, State, StreamEnd
from pistage.core.plans.plan import FailureClass
from pistage.core.retention import Drop, Retention
from pistage.errors import Code
from tests.support.core.machine.cluster import DONE, FAILED, Cluster
from tests.support.core.plans import a_plan, a_task, retrying


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    cluster = Cluster()
    cluster.register()
    yield cluster
    cluster.db.close()


def pin(cluster: Cluster, run_id: str = "r1", *, is_pinned: bool = True) -> machine.Outcome:
    return cluster.apply(c.PinRun(at=cluster.now, run_id=run_id, is_pinned=is_pinned, owner="o"))


def drop(cluster: Cluster, *run_ids: str) -> machine.Outcome:
    drops = tuple(Drop(run_id=run_id, reason="old") for run_id in run_ids)
    return cluster.apply(c.DropOutput(at=cluster.now, drops=drops))


def about(cluster: Cluster, run_id: str = "r1") -> tuple[object, ...]:
    sql = "SELECT is_pinned, output_bytes, output_dropped_at, output_dropped_reason FROM run WHERE id = ?"
    return tuple(cluster.db.execute(sql, (run_id,)).fetchone())


def print_and_end(cluster: Cluster, *ends: tuple[int, int, int], run_id: str = "r1", result: Result = DONE) -> None:
    """Run one attempt with a step for each (stdout length, missing stdout bytes, stderr length) in `ends`."""
    attempt_id = f"{run_id}-{cluster.index}"
    fence = int(str(cluster.assign(attempt_id=attempt_id, run_id=run_id).value["fence"]))
    key = {"at": cluster.now, "attempt_id": attempt_id, "fence": fence}
    steps = [
        c.StepFinished(
            **key,
            step=str(number),
            result=result,
            stdout=StreamEnd(length=out, sha256="", missing=missing),
            stderr=StreamEnd(length=err, sha256=""),
        )
        for number, (out, missing, err) in enumerate(ends, 1)
    ]
    cluster.report(c.Accepted(**key), *steps, *steps, c.Finished(**key, result=result))


def test_finished_run_records_the_size_of_its_logs(cluster: Cluster) -> None:
    cluster.submit(a_plan(a_task(retry=retrying(failure=1))))
    print_and_end(cluster, (100, 0, 7), result=FAILED)
    assert about(cluster) == (0, None, None, "")  # the run has not finished yet
    cluster.now += 100_000
    print_and_end(cluster, (50, 20, 0), (0, 0, 3))
    assert about(cluster) == (0, 140, None, "")


def test_run_without_executed_steps_has_no_logs(cluster: Cluster) -> None:
    cluster.submit(a_plan(a_task("a", skip_reason="not today")))
    cluster.submit(run_id="r2")
    cluster.apply(c.CancelRun(at=cluster.now, run_id="r2", owner="o", reason="x"))
    assert [about(cluster, run_id) for run_id in ("r1", "r2")] == [(0, 0, None, ""), (0, 0, None, "")]


def test_log_size_too_large_for_the_database_is_capped(cluster: Cluster) -> None:
    cluster.submit(a_plan(a_task()))
    most = 1 << 53
    print_and_end(cluster, *((most, 0, most) for _ in range(600)))  # their sum is beyond 64 bits
    assert about(cluster)[1] == most
    cluster.submit(a_plan(a_task()), run_id="r2")
    print_and_end(cluster, (5, most, 3), run_id="r2")  # a negative size counts as zero
    assert about(cluster, "r2")[1] == 3


def test_pinning_and_unpinning_a_run_is_recorded(cluster: Cluster) -> None:
    cluster.submit()  # an unfinished run can be pinned too
    assert [pin(cluster).value, pin(cluster).value] == [{"is_new": True}, {"is_new": False}]
    assert about(cluster)[0] == 1
    assert pin(cluster, is_pinned=False).value == {"is_new": True}
    assert about(cluster)[0] == 0 and cluster.kinds()[-2:] == ["run_pinned", "run_unpinned"]
    refused = pin(cluster, "r9").error
    assert refused is not None and refused.code is Code.NOT_FOUND


def test_logs_are_dropped_only_once(cluster: Cluster) -> None:
    cluster.submit()
    cluster.run_to("main", DONE)
    outcome = drop(cluster, "r1", "r1", "r9")
    assert (outcome.value, outcome.dropped, outcome.runs) == ({"dropped": ["r1"]}, ("r1",), ("r1",))
    assert about(cluster) == (0, 0, cluster.now, "old") and cluster.kinds()[-1] == "output_dropped"
    cluster.now += 1
    assert drop(cluster, "r1").dropped == () and about(cluster)[2] == cluster.now - 1
    refused = pin(cluster).error
    assert refused is not None and (refused.code, refused.message) == (Code.CONFLICT, "its output was dropped: old")
    assert pin(cluster, is_pinned=False).error is None


def test_logs_of_active_and_pinned_runs_are_never_dropped(cluster: Cluster) -> None:
    for run_id in ("r1", "r2", "r3"):
        cluster.submit(run_id=run_id)
    cluster.run_to("main", DONE, "r2")
    cluster.run_to("main", DONE, "r3")
    pin(cluster, "r2")
    assert drop(cluster, "r1", "r2", "r3").value == {"dropped": ["r3"]}
    pin(cluster, "r2", is_pinned=False)
    assert drop(cluster, "r1", "r2").value == {"dropped": ["r2"]}


def test_logs_are_retained_while_an_active_or_pinned_retry_shows_them(cluster: Cluster) -> None:
    cluster.submit(a_plan(a_task("a"), a_task("b", needs=("a",))))
    cluster.run_to("a", DONE)
    cluster.run_to("b", FAILED)
    for run_id, source in (("r2", "r1"), ("r3", "r2")):  # the logs that r3 carries over from r2 are stored in r1
        retry = c.RetryRun(at=cluster.now, run_id=run_id, retry_of=source, owner="o", kept=("a",))
        assert cluster.apply(retry).error is None
        assert drop(cluster, "r1").dropped == ()
        cluster.run_to("b", FAILED, run_id)
    pin(cluster, "r2")
    assert drop(cluster, "r1").dropped == ()
    pin(cluster, "r2", is_pinned=False)
    assert drop(cluster, "r1").dropped == ("r1",)


def test_retention_is_set_and_reset_for_each_project(cluster: Cluster) -> None:
    def put(project: str, name: str, retention: Retention) -> None:
        command = c.PutRetention(at=1, project=project, name=name, retention=retention)
        assert cluster.apply(command).error is None

    put("default", "*", Retention(age_ms=5))
    put("default", "demo", Retention(bytes_max=6))
    put("other", "demo", Retention(age_ms=None, runs_max=7))
    put("default", "demo", Retention(runs_max=8))
    delete = c.DeleteRetention(at=1, project="default", name="*")
    assert cluster.apply(delete).error is None
    refused = cluster.apply(delete).error
    assert refused is not None and refused.code is Code.NOT_FOUND
    rows = cluster.db.execute("SELECT * FROM retention ORDER BY project, name").fetchall()
    assert rows == [
        ("default", "demo", 90 * 86_400_000, None, 8, None, None),
        ("other", "demo", None, None, 7, None, None),
    ]


def test_logs_of_lost_attempts_count_towards_the_size(cluster: Cluster) -> None:
    cluster.submit(a_plan(a_task(retry=retrying(lost=0))))
    fence = int(str(cluster.assign().value["fence"]))
    key = {"at": cluster.now, "attempt_id": "t1", "fence": fence}
    out = StreamEnd(length=9, sha256="")
    cluster.report(c.Accepted(**key), c.StepFinished(**key, step="1", result=DONE, stdout=out))
    lost = Result(state=State.LOST, failure=FailureClass.LOST, reason="gone")
    cluster.report(c.Finished(**key, result=lost))
    assert cluster.run()[0] == "lost" and about(cluster)[1] == 9


def test_only_ended_runs_can_be_archived(cluster: Cluster) -> None:
    cluster.submit(a_plan(a_task()))
    print_and_end(cluster, (1, 0, 0))
    cluster.submit(a_plan(a_task()), run_id="r2")
    cluster.apply(c.ArchiveOutput(at=7, run_ids=("r1", "r2", "nobody's"), url="s3://a", place="p1"))
    cluster.apply(c.ArchiveOutput(at=8, run_ids=("r1",), url="s3://b", place="p2"))
    rows = cluster.db.execute("SELECT run_id, url, place, at FROM archived").fetchall()
    # The first location stays, as stubs may already point to it.
    assert [tuple(row) for row in rows] == [("r1", "s3://a", "p1", 7)]
    cluster.apply(c.ForgetArchive(at=9, run_ids=("r1", "r2")))
    assert cluster.db.execute("SELECT COUNT(*) FROM archived").fetchone()[0] == 0
