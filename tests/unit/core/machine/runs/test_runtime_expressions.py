"""Tests of scheduling tasks that have runtime expressions, which are templates that read the outputs of earlier tasks.

In the masters' state machine, such a task waits until the leader evaluates ("resolves") its expressions, once per run.
"""

from dataclasses import replace

import pytest

from pistage.core import codec
from pistage.core import commands as c
from pistage.core import demand as demands
from pistage.core.field_versions import versions_in
from pistage.core.model import Result
from pistage.core.plans.plan import Constraint, Plan, Task, When
from pistage.core.plans.runtime_expressions import LateKind, LateText, LateValue, Output
from pistage.errors import PistageError
from tests.support.core.machine.cluster import DONE, FAILED, Cluster
from tests.support.core.plans import a_plan, a_task, retrying

LATE = (LateValue(kind=LateKind.ENV, at="1", name="A", text=LateText(template="{{ .needs.one.outputs.x }}")),)


def late_plan(*more: Task, when: When = When.SUCCESS) -> Plan:
    one = replace(a_task("one"), outputs=(Output(name="x"),))
    return a_plan(one, replace(a_task("two", needs=("one",), when=when), late=LATE), *more)


def resolve(cluster: Cluster, position: int = 1, run_id: str = "r1", **known: object) -> object:
    resolution = c.Resolution(run_id=run_id, position=position, **({"values": ("1",)} | known))  # type: ignore[arg-type]
    return cluster.apply(c.ResolveTasks(at=cluster.now, resolutions=(resolution,))).value["refused"]


def finish_with(cluster: Cluster, task: str, outputs: str, run_id: str = "r1") -> bool:
    """Finish a task with outputs, and return whether the leader then has tasks to resolve."""
    outcome = cluster.assign(task, f"{run_id}-{task}", run_id)
    fence = int(str(outcome.value["fence"]))
    end = c.Finished(at=cluster.now, attempt_id=f"{run_id}-{task}", fence=fence, result=DONE, outputs=outputs)
    return cluster.report(end).has_due_tasks


def values(cluster: Cluster, run_id: str = "r1") -> list[tuple[int, str, str]]:
    sql = "SELECT position, late, outputs FROM task_values WHERE run_id = ? ORDER BY position"
    return cluster.db.execute(sql, (run_id,)).fetchall()


def test_task_is_queued_once_its_expressions_are_resolved(cluster: Cluster) -> None:
    cluster.register()
    assert not cluster.submit(late_plan()).has_due_tasks
    assert resolve(cluster) == [["r1", 1]]
    assert finish_with(cluster, "one", '{"x": "1"}')
    assert cluster.states() == {"one": "succeeded", "two": "pending"}
    assert cluster.run()[0] == "running"
    assert resolve(cluster, values=("é",)) == []
    assert cluster.states()["two"] == "queued"
    assert resolve(cluster) == [["r1", 1]], "a second leader changes nothing"
    assert values(cluster) == [(0, "[]", '{"x": "1"}'), (1, '["é"]', "")]
    cluster.run_to("two", DONE)
    assert cluster.run() == ("succeeded", "")


def test_resolution_can_skip_the_task_or_fail_the_run(cluster: Cluster) -> None:
    cluster.register()
    cluster.submit(late_plan(a_task("three", needs=("two",))))
    cluster.run_to("one", DONE)
    resolve(cluster, skip_reason="its condition is false")
    assert cluster.states() == {"one": "succeeded", "two": "skipped", "three": "queued"}
    cluster.submit(late_plan(a_task("three", needs=("two",))), run_id="r2")
    cluster.run_to("one", DONE, run_id="r2")
    resolve(cluster, run_id="r2", failure="no such image")
    assert cluster.states("r2") == {"one": "succeeded", "two": "failed", "three": "skipped"}
    assert cluster.run("r2") == ("failed", "task 'two': no such image")


def test_task_is_resolved_only_if_it_would_run(cluster: Cluster) -> None:
    cluster.register()
    cluster.submit(late_plan())
    assert not cluster.run_to("one", FAILED).has_due_tasks
    assert cluster.states()["two"] == "skipped"
    cluster.submit(late_plan(when=When.ALWAYS), run_id="r2")
    assert cluster.run_to("one", FAILED, "r2").has_due_tasks


def test_task_whose_needs_the_plan_skips_is_resolved_immediately(cluster: Cluster) -> None:
    skipped = replace(a_task("one", skip_reason="no"), outputs=(Output(name="x"),))
    outcome = cluster.submit(a_plan(skipped, replace(a_task("two", needs=("one",)), late=LATE)))
    assert outcome.has_due_tasks and outcome.changes == ()
    assert cluster.states() == {"one": "skipped", "two": "pending"}
    assert resolve(cluster) == [] and cluster.states()["two"] == "queued"


def test_cancelled_task_is_not_resolved(cluster: Cluster) -> None:
    cluster.register()
    cluster.submit(late_plan())
    cluster.run_to("one", DONE)
    cluster.apply(c.CancelRun(at=cluster.now, run_id="r1", owner="o", reason="enough"))
    assert resolve(cluster) == [["r1", 1]]
    assert cluster.run()[0] == "cancelled"


@pytest.mark.parametrize("zones", [("a", "b")])
def test_runtime_constraint_applies_only_to_its_own_run(cluster: Cluster, zones: tuple[str, str]) -> None:
    late = (LateValue(kind=LateKind.AGENT, name="zone", text=LateText(template="{{ .needs.one.outputs.x }}")),)
    cluster.register()
    cluster.submit(a_plan(a_task("one"), replace(a_task("two", needs=("one",)), late=late)))
    for run_id, zone in zip(("r1", "r2"), zones, strict=True):
        if run_id == "r2":
            cluster.apply(c.RetryRun(at=cluster.now, run_id="r2", retry_of="r1", owner="o"))
        cluster.run_to("one", DONE, run_id)
        asked = Constraint(key="zone", operator="in", values=(zone,))
        resolve(cluster, run_id=run_id, constraints=(asked,))
        sql = "SELECT demand FROM task WHERE run_id = ? AND position = 1"
        assert demands.from_json(cluster.db.execute(sql, (run_id,)).fetchone()[0]).constraints == (asked,)
        cluster.run_to("two", FAILED, run_id)


def test_retry_carries_over_outputs_and_resolves_other_tasks_again(cluster: Cluster) -> None:
    cluster.register()
    cluster.submit(late_plan())
    finish_with(cluster, "one", '{"x": "1"}')
    resolve(cluster)
    cluster.run_to("two", FAILED)
    outcome = cluster.apply(c.RetryRun(at=cluster.now, run_id="r2", retry_of="r1", owner="o", kept=("one",)))
    assert outcome.has_due_tasks
    assert cluster.states("r2") == {"one": "succeeded", "two": "pending"}
    assert values(cluster, "r2") == [(0, "[]", '{"x": "1"}')]
    assert resolve(cluster, run_id="r2") == []


def test_task_skipped_at_run_time_is_evaluated_again_in_a_retry(cluster: Cluster) -> None:
    cluster.register()
    cluster.submit(late_plan(a_task("three", needs=("one",))))
    cluster.run_to("one", DONE)
    resolve(cluster, skip_reason="no")
    cluster.run_to("three", FAILED)
    cluster.apply(c.RetryRun(at=cluster.now, run_id="r2", retry_of="r1", owner="o"))
    assert cluster.states("r2") == {"one": "queued", "two": "pending", "three": "pending"}


def test_outputs_of_a_retried_attempt_are_discarded(cluster: Cluster) -> None:
    cluster.register()
    cluster.submit(a_plan(replace(a_task("one", retry=retrying(failure=1)), outputs=(Output(name="x"),))))
    fence = int(str(cluster.assign("one").value["fence"]))
    cluster.report(c.Finished(at=cluster.now, attempt_id="t1", fence=fence, result=FAILED, outputs='{"x": "1"}'))
    assert cluster.states() == {"one": "queued"} and values(cluster) == []


def test_outputs_that_are_not_a_json_object_are_rejected() -> None:
    event = c.Finished(at=1, attempt_id="a", fence=1, result=DONE)
    with pytest.raises(PistageError, match="must be JSON objects"):
        codec.from_plain(c.Finished, codec.to_plain(c.Finished, event) | {"outputs": "[]"})


@pytest.mark.parametrize(
    ("version", "result", "may_fail", "state"),
    [
        (6, FAILED, False, "skipped"),
        (6, FAILED, True, "queued"),
        (6, DONE, False, "queued"),
        (5, FAILED, False, "queued"),
    ],
)
def test_task_that_its_condition_skips_does_not_hide_a_failure(
    cluster: Cluster, version: int, result: Result, may_fail: bool, state: str
) -> None:
    plan = late_plan(a_task("deploy", needs=("two",)), when=When.ALWAYS)
    assert cluster.apply(c.RaiseVersion(command_version=version)).error is None
    cluster.register()
    cluster.submit(replace(plan, tasks=(replace(plan.tasks[0], may_fail=may_fail), *plan.tasks[1:])))
    cluster.run_to("one", result)
    resolve(cluster, skip_reason="its condition is false")
    assert cluster.states()["deploy"] == state


@pytest.mark.parametrize(
    ("template", "version"),
    [
        ("{{ .needs.a.state == 'failed' }}", 6),
        ("{{ .needs['a-b']['state'] }}", 6),
        ("{{ .needs.a.outputs.state }} {{ .needs.state.legs[0].state }}", 1),
    ],
)
def test_plan_that_reads_the_state_of_a_task_waits_for_upgraded_masters(template: str, version: int) -> None:
    assert max(versions_in(LateText(template="{{ .x }}", late={"x": LateText(template=template)}))) == version
