"""Tests of running matrix jobs in the masters' state machine: parallelism, failures, cancellation and retries.

A task with a `matrix` expands into its jobs during the run, and they determine the task's result.
"""

from dataclasses import replace

from pistage.core import commands as c
from pistage.core.machine import CancelAttempt
from pistage.core.plans.plan import Plan, Task, When
from pistage.core.plans.runtime_expressions import Matrix
from tests.support.core.machine.cluster import DONE, FAILED, Cluster
from tests.support.core.plans import a_plan, a_task


def plan_with(*more: Task, at_once: int | None = None, fail_fast: bool = False, may_fail: bool = False) -> Plan:
    matrix = Matrix(lists=(("v", '["a", "b", "c"]'),), max_parallel=at_once, fail_fast=fail_fast)
    load = replace(a_task("load", needs=("list",)), matrix=matrix, may_fail=may_fail)
    return a_plan(a_task("list"), load, a_task("sum", needs=("load",), when=When.ALWAYS), *more)


def split(cluster: Cluster, run_id: str = "r1", **allowed: bool) -> None:
    legs = tuple(c.Leg(label=one, matrix=f'{{"v": "{one}"}}', may_fail=allowed.get(one, False)) for one in "abc")
    resolution = c.Resolution(run_id=run_id, position=1, legs=legs)
    assert cluster.apply(c.ResolveTasks(at=cluster.now, resolutions=(resolution,))).value == {"refused": []}


def begun(cluster: Cluster, plan: Plan, **allowed: bool) -> None:
    """Start a run and create its matrix jobs."""
    cluster.register(slots=10)
    cluster.submit(plan)
    assert cluster.run_to("list", DONE).has_due_tasks
    split(cluster, **allowed)


def states(cluster: Cluster, run_id: str = "r1") -> str:
    """Return the states of the matrix task, its jobs and its dependent task."""
    found = cluster.states(run_id)
    return " ".join(found[name] for name in ("load", "load:a", "load:b", "load:c", "sum") if name in found)


def test_matrix_finishes_with_its_last_job(cluster: Cluster) -> None:
    begun(cluster, plan_with())
    assert states(cluster) == "pending queued queued queued pending"
    cluster.run_to("load:a", DONE)
    cluster.run_to("load:b", FAILED)
    assert states(cluster) == "pending succeeded failed queued pending"
    cluster.run_to("load:c", DONE)
    assert states(cluster) == "failed succeeded failed succeeded queued"
    cluster.run_to("sum", DONE)
    assert cluster.run()[0] == "failed"


def test_max_parallel_limits_concurrent_jobs(cluster: Cluster) -> None:
    begun(cluster, plan_with(at_once=1))
    assert states(cluster) == "pending queued pending pending pending"
    cluster.run_to("load:a", DONE)
    assert states(cluster) == "pending succeeded queued pending pending"
    cluster.apply(c.CancelTask(at=cluster.now, run_id="r1", task="load:b", owner="o", reason="no"))
    assert states(cluster) == "pending succeeded cancelled queued pending"


def test_fail_fast_cancels_the_other_jobs(cluster: Cluster) -> None:
    begun(cluster, plan_with(at_once=2, fail_fast=True))
    cluster.assign("load:b", "b")
    outcome = cluster.run_to("load:a", FAILED)
    assert [effect.attempt_id for effect in outcome.effects if isinstance(effect, CancelAttempt)] == ["b"]
    assert states(cluster) == "pending failed running cancelled pending"


def test_allowed_job_failure_is_reported_but_fails_nothing(cluster: Cluster) -> None:
    begun(cluster, plan_with(a_task("next", needs=("load",)), fail_fast=True), b=True)
    for leg, result in (("load:b", FAILED), ("load:a", DONE), ("load:c", DONE)):
        cluster.run_to(leg, result)
    assert states(cluster) == "succeeded succeeded failed succeeded queued"
    cluster.run_to("sum", DONE)
    cluster.run_to("next", DONE)
    assert cluster.run() == ("succeeded", "1 that may fail did: load:b")


def test_task_with_may_fail_does_not_block_dependents(cluster: Cluster) -> None:
    cluster.register()
    cluster.submit(a_plan(replace(a_task("lint"), may_fail=True), a_task("build", needs=("lint",))))
    cluster.run_to("lint", FAILED)
    assert cluster.states() == {"lint": "failed", "build": "queued"}
    cluster.run_to("build", DONE)
    assert cluster.run() == ("succeeded", "1 that may fail did: lint")


def test_cancelled_matrix_finishes_after_its_running_jobs(cluster: Cluster) -> None:
    begun(cluster, plan_with())
    fence = int(str(cluster.assign("load:a", "a").value["fence"]))
    outcome = cluster.apply(c.CancelTask(at=cluster.now, run_id="r1", task="load", owner="o", reason="enough"))
    assert [effect.attempt_id for effect in outcome.effects if isinstance(effect, CancelAttempt)] == ["a"]
    assert states(cluster) == "pending running cancelled cancelled pending"
    cluster.finish("a", fence, DONE)
    assert states(cluster) == "cancelled succeeded cancelled cancelled queued"


def test_cancelling_a_run_cancels_its_matrix_jobs(cluster: Cluster) -> None:
    begun(cluster, plan_with(at_once=1))
    cluster.apply(c.CancelRun(at=cluster.now, run_id="r1", owner="o", reason="enough"))
    assert states(cluster) == "cancelled cancelled cancelled cancelled cancelled"
    assert cluster.run() == ("cancelled", "enough")


def test_retry_reruns_only_the_failed_jobs(cluster: Cluster) -> None:
    begun(cluster, plan_with())
    for leg, result in (("load:a", DONE), ("load:b", FAILED), ("load:c", DONE), ("sum", DONE)):
        cluster.run_to(leg, result)
    kept = ("list", "load:a", "load:c")
    cluster.apply(c.RetryRun(at=cluster.now, run_id="r2", retry_of="r1", owner="o", kept=kept))
    assert states(cluster, "r2") == "pending succeeded queued succeeded pending"
    sql = "SELECT matrix FROM task_values WHERE run_id = ? ORDER BY position"
    assert cluster.db.execute(sql, ("r2",)).fetchall() == cluster.db.execute(sql, ("r1",)).fetchall()
    cluster.run_to("load:b", DONE, "r2")
    assert states(cluster, "r2") == "succeeded succeeded succeeded succeeded queued"


def test_retrying_a_dependency_recreates_the_matrix_jobs(cluster: Cluster) -> None:
    begun(cluster, plan_with())
    for leg in ("load:a", "load:b", "load:c"):
        cluster.run_to(leg, DONE)
    cluster.run_to("sum", FAILED)
    cluster.apply(c.RetryRun(at=cluster.now, run_id="r2", retry_of="r1", owner="o"))
    assert cluster.states("r2") == {"list": "queued", "load": "pending", "sum": "pending"}
    assert cluster.run_to("list", DONE, "r2").has_due_tasks
    split(cluster, "r2")
    assert states(cluster, "r2") == "pending queued queued queued pending"


def test_matrix_job_names_are_made_unique(cluster: Cluster) -> None:
    begun(cluster, plan_with(a_task("load:a")))
    names = [name for name in cluster.states() if name.startswith("load:")]
    assert names == ["load:a", "load:a (2)", "load:b", "load:c"]
