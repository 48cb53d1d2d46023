"""Tests of submitting many runs in one batch to the masters' state machine.

A batch must equal single submissions, be atomic, and be idempotent per request key (a client's idempotency key). Large
submissions must also stay cheap to process.
"""

from collections.abc import Iterator
from dataclasses import replace

import pytest

from pistage.core import commands as c
from pistage.core import limits, machine
from pistage.core.plans.plan import Plan, When
from pistage.errors import Code
from tests.support.core.machine.cluster import DONE, Cluster
from tests.support.core.plans import a_plan, a_task

PLANS = (
    a_plan(a_task("a"), a_task("b", needs=("a",)), a_task("c", needs=("b",))),
    a_plan(a_task("a", skip_reason="not today"), a_task("b", needs=("a",)), name="other"),
    a_plan(a_task("a", skip_reason="not today"), a_task("b", needs=("a",), when=When.FAILURE)),
    replace(a_plan(a_task("ä", "echo ü")), priority=7, queue="slow"),
)
TABLES = ("run", "task", "pipeline")


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    cluster = Cluster()
    yield cluster
    cluster.db.close()


def a_batch(*plan_of: int, plans: tuple[Plan, ...] = PLANS, prefix: str = "r", **fields: object) -> c.SubmitRuns:
    runs = tuple(c.NewRun(run_id=f"{prefix}{n:04}", plan=plan) for n, plan in enumerate(plan_of))
    given = {"at": 1_000, "project": "default", "owner": "o", "plans": plans, "runs": runs, "source": "text"}
    return c.SubmitRuns(**(given | fields))


def singles(batch: c.SubmitRuns) -> list[c.SubmitRun]:
    shared = {"at": batch.at, "project": batch.project, "owner": batch.owner, "source": batch.source}
    return [c.SubmitRun(run_id=run.run_id, plan=batch.plans[run.plan], **shared) for run in batch.runs]


def tables(cluster: Cluster) -> dict[str, list[tuple[object, ...]]]:
    """Return the rows of the run tables, and the events in order without their IDs."""
    rows = {name: cluster.db.execute(f"SELECT * FROM {name} ORDER BY 1, 2, 3").fetchall() for name in TABLES}
    rows["event"] = cluster.db.execute("SELECT run_id, at, kind, fields FROM event ORDER BY id").fetchall()
    return rows


def test_a_batch_makes_the_same_tables_as_single_submissions(cluster: Cluster) -> None:
    one_by_one = Cluster()
    batch = a_batch(0, 1, 0, 2, 3, 3, 1, 2, 0)
    outcome = cluster.apply(batch)
    outcomes = [one_by_one.apply(command) for command in singles(batch)]
    assert tables(cluster) == tables(one_by_one)
    assert outcome.value["items"] == [{"id": one.value["run_id"], "number": one.value["number"]} for one in outcomes]
    assert outcome.effects == tuple(effect for one in outcomes for effect in one.effects) != ()
    assert outcome.runs == tuple(run for one in outcomes for run in one.runs)
    one_by_one.db.close()


def test_runs_of_a_batch_proceed_like_any_other(cluster: Cluster) -> None:
    cluster.register()
    cluster.apply(a_batch(0, 0))
    for task in ("a", "b", "c"):
        cluster.run_to(task, DONE, "r0001")
    assert (cluster.run("r0001")[0], cluster.run("r0000")[0]) == ("succeeded", "queued")


def test_batches_and_single_runs_share_consecutive_numbers(cluster: Cluster) -> None:
    cluster.submit()
    assert cluster.apply(a_batch(0, 1, 0)).value["items"] == [
        {"id": "r0000", "number": 2},
        {"id": "r0001", "number": 1},
        {"id": "r0002", "number": 3},
    ]
    assert cluster.submit(run_id="last").value["number"] == 4


def test_repeated_batch_returns_the_original_runs(cluster: Cluster) -> None:
    key = {"request_key": "k", "request_sha256": "s"}
    first = cluster.apply(a_batch(0, 1, **key))
    before = tables(cluster)
    again = cluster.apply(a_batch(0, 1, prefix="x", **key))
    assert (first.value["is_new"], again.value) == (True, {**first.value, "is_new": False})
    for other in (a_batch(0, prefix="y", request_key="k", request_sha256="t"), *singles(a_batch(0, prefix="z"))):
        refused = cluster.apply(replace(other, request_key="k", request_sha256="t"))
        assert refused.error is not None and refused.error.code is Code.CONFLICT
    assert tables(cluster) == before


def test_batch_that_fails_partway_changes_nothing(cluster: Cluster) -> None:
    with pytest.raises(ValueError, match="no plan"):
        a_batch(0, len(PLANS))
    cluster.submit(run_id="r0001")
    before = tables(cluster)
    cluster.db.execute("BEGIN")
    with pytest.raises(Exception, match="UNIQUE"):  # a bug in the proposer: the process stops without committing
        machine.apply(cluster.db, 9, a_batch(0, 0))
    cluster.db.execute("ROLLBACK")
    assert tables(cluster) == before


def test_expired_request_keys_are_ignored_and_deleted_gradually(cluster: Cluster) -> None:
    for n in range(40):
        cluster.submit(run_id=f"r{n}", request_key=f"k{n}", request_sha256="s")
    cluster.now += limits.IDEMPOTENCY_KEPT_MS + 1
    fresh = cluster.submit(run_id="new", request_key="k9", request_sha256="t")
    assert fresh.value["is_new"] is True
    left = []
    for n in range(3):
        left.append(cluster.db.execute("SELECT COUNT(*) FROM request").fetchone()[0])
        cluster.submit(run_id=f"more{n}", request_key=f"more{n}", request_sha256="s")
    assert left[0] < 40 and left[2] < left[1] < left[0]
    assert cluster.submit(run_id="x", request_key="k9", request_sha256="t").value["run_id"] == "new"


def test_finishing_an_independent_task_does_not_read_all_tasks(cluster: Cluster) -> None:
    cluster.register()
    cluster.submit(a_plan(*(a_task(f"t{n}") for n in range(100))))
    seen: list[str] = []
    cluster.db.set_trace_callback(seen.append)
    cluster.run_to("t0", DONE)
    cluster.db.set_trace_callback(None)
    assert not any("ORDER BY position" in statement and "FROM task" in statement for statement in seen)
