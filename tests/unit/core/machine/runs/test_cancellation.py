"""Tests of cancelling runs and tasks in the masters' state machine, and of the cleanup that follows.

Cleanup tasks (`when: always`) still run after a cancel, for a limited time. A final cancel stops them too.
"""

from collections.abc import Iterator
from dataclasses import replace

import pytest

from pistage.core import commands as c
from pistage.core import limits, machine
from pistage.core.model import Result, State
from pistage.core.plans.plan import Concurrency, FailureClass, Overflow, Task, When
from tests.support.core.machine.cluster import DONE, FAILED, Cluster
from tests.support.core.plans import a_plan, a_task, retrying

STOPPED = Result(state=State.CANCELLED, reason="enough")
TIME_MS = round(1000 * limits.CLEANUP_S)


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    cluster = Cluster()
    cluster.apply(c.RaiseVersion(at=1, command_version=2))
    cluster.register()
    yield cluster
    cluster.db.close()


def cancel(cluster: Cluster, *, is_final: bool = False) -> machine.Outcome:
    return cluster.apply(c.CancelRun(at=cluster.now, run_id="r1", owner="o", reason="enough", is_final=is_final))


def always(name: str, *needs: str) -> Task:
    return a_task(name, needs=needs, when=When.ALWAYS, retry=retrying(lost=1))


def test_tasks_with_when_always_run_after_a_cancel(cluster: Cluster) -> None:
    cluster.submit(a_plan(a_task("make"), a_task("use", needs=("make",)), always("unmake", "use")))
    fence = int(str(cluster.assign("make").value["fence"]))
    until = cluster.now + TIME_MS
    stop = machine.CancelAttempt(attempt_id="t1", agent_id="a1", reason="enough", cleanup_until=until)
    assert cancel(cluster).effects == (stop,)
    assert cluster.states() == {"make": "running", "use": "cancelled", "unmake": "pending"}
    cluster.finish("t1", fence, STOPPED)
    assert cluster.states()["unmake"] == "queued"
    cluster.run_to("unmake", DONE)
    assert cluster.run() == ("cancelled", "enough")


def test_longest_cleanup_timeout_applies_to_all_tasks_of_a_run(cluster: Cluster) -> None:
    plan = a_plan(replace(a_task("make"), cleanup_s=900.0), replace(a_task("other"), cleanup_s=60.0))
    cluster.submit(plan)
    cluster.assign("make")
    cluster.assign("other", attempt_id="t2")
    (one, other) = cancel(cluster).effects
    assert (one.cleanup_until, other.cleanup_until) == (cluster.now + 900_000, cluster.now + 900_000)


def test_a_run_is_cancelled_even_if_a_task_is_damaged(cluster: Cluster) -> None:
    cluster.submit(a_plan(a_task("make")))
    cluster.assign("make")
    cluster.db.execute("UPDATE task SET spec = '{'")
    assert len(cancel(cluster).effects) == 1


def test_a_cancelled_task_has_its_own_time_to_clean_up(cluster: Cluster) -> None:
    cluster.submit(a_plan(replace(a_task("make"), cleanup_s=900.0), replace(a_task("other"), cleanup_s=60.0)))
    cluster.assign("other")
    command = c.CancelTask(at=cluster.now, run_id="r1", task="other", owner="o", reason="enough")
    (stop,) = cluster.apply(command).effects
    assert stop.cleanup_until == cluster.now + 60_000


@pytest.mark.parametrize("has_begun", [False, True])
def test_without_a_started_task_a_cancel_runs_no_cleanup(cluster: Cluster, has_begun: bool) -> None:
    cluster.submit(a_plan(a_task("a"), always("b", "a"), a_task("other"), always("first")))
    if has_begun:
        cluster.assign("other")
    cancel(cluster)
    assert cluster.states() == {
        "a": "cancelled",
        "b": "cancelled",
        "other": "running" if has_begun else "cancelled",
        "first": "cancelled",
    }


def test_running_cleanup_tasks_survive_a_cancel_and_are_retried(cluster: Cluster) -> None:
    cluster.submit(a_plan(a_task("a"), always("b", "a")))
    cluster.run_to("a", DONE)
    fence = int(str(cluster.assign("b").value["fence"]))
    assert cancel(cluster).effects == ()
    cluster.finish("t1", fence, Result(state=State.LOST, failure=FailureClass.LOST, reason="gone"))
    assert cluster.states()["b"] == "queued"
    cluster.now += 10_000
    cluster.run_to("b", DONE)
    assert cluster.run()[0] == "succeeded"


def test_only_a_final_cancel_ends_the_cleanup(cluster: Cluster) -> None:
    cluster.submit(a_plan(a_task("a"), always("b", "a"), always("c", "b")))
    cluster.run_to("a", FAILED)
    cluster.assign("b")
    cancel(cluster)
    again = cancel(cluster)
    assert (again.value["is_new"], again.effects) == (False, ())
    cluster.now += 1_000
    assert cancel(cluster, is_final=True).effects == (
        machine.CancelAttempt(attempt_id="t1", agent_id="a1", reason="enough", cleanup_until=cluster.now),
    )
    assert cluster.states() == {"a": "failed", "b": "running", "c": "cancelled"}


def test_a_run_that_replaces_another_waits_for_its_cleanup(cluster: Cluster) -> None:
    group = Concurrency(group="deploy", limit=1, overflow=Overflow.CANCEL_OLD)
    plan = replace(a_plan(a_task("a"), always("b", "a")), concurrency=group)
    cluster.submit(plan)
    fence = int(str(cluster.assign("a").value["fence"]))
    cluster.submit(plan, "r2")
    cluster.finish("t1", fence, STOPPED)
    assert cluster.states() == {"a": "cancelled", "b": "queued"}
    assert cluster.assign("a", "t2", "r2").error is not None
    cluster.run_to("b", DONE)
    assert cluster.assign("a", "t3", "r2").error is None


def test_a_cancelled_task_gets_time_for_cleanup_unless_the_cancel_is_final(cluster: Cluster) -> None:
    cluster.submit(a_plan(a_task("a"), a_task("b", needs=("a",), when=When.FAILURE)))
    cluster.assign("a")
    asked = [
        cluster.apply(c.CancelTask(at=2_000, run_id="r1", task="a", owner="o", reason="x", is_final=is_final)).effects
        for is_final in (False, False, True)
    ]
    times = [effect.cleanup_until for effects in asked for effect in effects]  # type: ignore[union-attr]
    assert times == [2_000 + TIME_MS, 2_000]


@pytest.mark.parametrize(
    ("ends", "follows"), [(STOPPED, "skipped"), (FAILED, "queued"), (DONE, "skipped")], ids=lambda end: str(end)[:30]
)
def test_a_task_with_when_failure_runs_only_after_a_failed_one(cluster: Cluster, ends: Result, follows: str) -> None:
    """A failure propagates through skipped tasks. Cancelled tasks and unneeded failure handlers are not failures."""
    watcher = a_task("tell", needs=("undo",), when=When.FAILURE)
    plans = {
        "skipped for it": a_plan(a_task("do"), a_task("undo", needs=("do",)), watcher),
        "not needed": a_plan(a_task("do"), a_task("undo", needs=("do",), when=When.FAILURE), watcher),
    }
    cluster.submit(plans["skipped for it"])
    fence = int(str(cluster.assign("do").value["fence"]))
    cluster.finish("t1", fence, ends)
    if ends == DONE:
        cluster.run_to("undo", DONE)
    assert cluster.states()["tell"] == follows
    if ends != FAILED:
        cluster.submit(plans["not needed"], "r2")
        cluster.run_to("do", ends, "r2")
        assert cluster.states("r2")["tell"] == "skipped"


@pytest.mark.parametrize(("version", "is_stopped"), [(8, True), (9, False)])
def test_only_a_final_cancel_of_a_cleanup_task_stops_it(cluster: Cluster, version: int, is_stopped: bool) -> None:
    cluster.apply(c.RaiseVersion(at=1, command_version=version))
    cluster.submit(a_plan(a_task("a"), always("b", "a")))
    cluster.run_to("a", FAILED)
    cluster.assign("b")
    cancel(cluster)
    again = c.CancelTask(at=cluster.now, run_id="r1", task="b", owner="o", reason="x")
    assert bool(cluster.apply(again).effects) is is_stopped
    assert cluster.apply(replace(again, is_final=True)).effects
