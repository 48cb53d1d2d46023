"""Tests of the scheduling rules that the masters' replicated state machine enforces.

They cover concurrency groups, queues, timeouts, memory, retries, and draining or removing agents.

A group's `overflow` policy decides what happens to runs over its limit. Co-located tasks must run on the same agent. A
retry "carries over" a succeeded task instead of running it again.
"""

from dataclasses import replace
from typing import Any

import pytest

from pistage.core import changes as ch
from pistage.core import commands as c
from pistage.core import demand as demands
from pistage.core import machine
from pistage.core.model import Result, State
from pistage.core.plans.plan import Concurrency, FailureClass, MemoryGrowth, Overflow, Plan, Resources, Retry
from pistage.errors import Code, PistageError
from tests.support.core.machine.cluster import DONE, FAILED, Cluster
from tests.support.core.plans import a_plan, a_task, retrying

GIB = 1 << 30
OOM = Result(state=State.FAILED, failure=FailureClass.OOM, exit_code=137, reason="out of memory")


@pytest.fixture
def cluster() -> Cluster:
    return Cluster()


def grouped(limit: int = 1, overflow: Overflow = Overflow.QUEUE, *, name: str = "demo") -> Plan:
    return replace(a_plan(name=name), concurrency=Concurrency(group="deploy", limit=limit, overflow=overflow))


def state_of(cluster: Cluster, run_id: str) -> tuple[str, str]:
    row: tuple[str, str] = cluster.db.execute(
        "SELECT state, sentence(reason) FROM run WHERE id = ?", (run_id,)
    ).fetchone()
    return row


def task_of(cluster: Cluster, run_id: str, name: str = "main") -> dict[str, Any]:
    cursor = cluster.db.execute("SELECT * FROM task WHERE run_id = ? AND name = ?", (run_id, name))
    return dict(zip([column[0] for column in cursor.description], cursor.fetchone(), strict=True))


def finish(cluster: Cluster, attempt_id: str, result: Result = DONE) -> None:
    (fence,) = cluster.db.execute("SELECT fence FROM attempt WHERE id = ?", (attempt_id,)).fetchone()
    cluster.report(c.Finished(at=cluster.now, attempt_id=attempt_id, fence=fence, result=result))


# --- concurrency groups and queues ------------------------------------------------------------------------------------


def test_a_run_of_a_full_group_is_not_assigned_until_another_ends(cluster: Cluster) -> None:
    cluster.register()
    for run_id in ("r1", "r2"):
        cluster.submit(grouped(), run_id)
    assert cluster.assign(attempt_id="t1", run_id="r1").error is None
    refusal = cluster.assign(attempt_id="t2", run_id="r2").error
    assert refusal is not None
    assert "concurrency group" in str(refusal)
    finish(cluster, "t1")
    assert cluster.assign(attempt_id="t2", run_id="r2").error is None


def test_projects_do_not_share_concurrency_groups(cluster: Cluster) -> None:
    cluster.register()
    cluster.submit(grouped(), "r1")
    cluster.apply(c.SubmitRun(at=1, run_id="r2", project="other", owner="o", plan=grouped(), source=""))
    assert cluster.assign(attempt_id="t1", run_id="r1").error is None
    assert cluster.assign(attempt_id="t2", run_id="r2").error is None


def test_a_group_with_overflow_refuse_never_exceeds_its_limit(cluster: Cluster) -> None:
    plan = grouped(2, Overflow.REFUSE)
    for run_id in ("r1", "r2"):
        assert cluster.submit(plan, run_id).error is None
    refusal = cluster.submit(plan, "r3").error
    assert refusal is not None
    assert (refusal.code, "demo#1, demo#2 are not over" in str(refusal)) == (Code.CONFLICT, True)
    cluster.apply(c.CancelRun(at=1, run_id="r1", owner="o", reason="x"))
    assert cluster.submit(plan, "r3").error is None


def test_a_group_with_overflow_refuse_counts_all_runs_of_a_batch(cluster: Cluster) -> None:
    plans = (grouped(2, Overflow.REFUSE), grouped(3, Overflow.REFUSE))
    runs = tuple(c.NewRun(run_id=f"r{n}", plan=n % 2) for n in range(3))
    outcome = cluster.apply(c.SubmitRuns(at=1, project="default", owner="o", plans=plans, runs=runs, source=""))
    assert outcome.error is not None


def test_newest_run_is_determined_by_submission_order_not_id(cluster: Cluster) -> None:
    plan = grouped(1, Overflow.CANCEL_OLD)
    cluster.submit(plan, "r9")
    cluster.submit(plan, "r1")
    assert (state_of(cluster, "r9")[0], state_of(cluster, "r1")[0]) == ("cancelled", "queued")


def test_batch_that_exceeds_its_group_limit_is_rejected_entirely(cluster: Cluster) -> None:
    runs = tuple(c.NewRun(run_id=f"r{n}", plan=0) for n in range(3))
    plans = (grouped(2, Overflow.REFUSE),)
    outcome = cluster.apply(c.SubmitRuns(at=1, project="default", owner="o", plans=plans, runs=runs, source=""))
    assert outcome.error is not None
    assert cluster.db.execute("SELECT COUNT(*) FROM run").fetchone() == (0,)


def test_a_group_with_overflow_cancel_old_keeps_the_newest_runs(cluster: Cluster) -> None:
    cluster.register()
    plan = grouped(1, Overflow.CANCEL_OLD)
    cluster.submit(plan, "r1")
    cluster.assign(attempt_id="t1", run_id="r1")
    outcome = cluster.submit(plan, "r2")
    assert [type(effect).__name__ for effect in outcome.effects] == ["CancelAttempt"]
    cluster.submit(plan, "r3")
    assert state_of(cluster, "r2") == ("cancelled", "demo#3 took its place in the concurrency group 'deploy'")
    assert state_of(cluster, "r1")[0] == "running"
    assert cluster.db.execute("SELECT cancel_reason IS NOT NULL FROM run WHERE id = 'r1'").fetchone() == (1,)
    finish(cluster, "t1", Result(state=State.CANCELLED, reason="gone"))
    assert cluster.assign(attempt_id="t3", run_id="r3").error is None


def test_a_queue_runs_no_more_runs_than_its_limit(cluster: Cluster) -> None:
    cluster.register()
    settings = ch.QueueSettings(name="nights", priority=3, limit=1, placing="pack")
    outcome = cluster.apply(c.PutQueue(at=1, queue=settings))
    assert outcome.changes == (ch.QueueChanged(settings),)
    for run_id in ("r1", "r2"):
        cluster.submit(replace(a_plan(), queue="nights"), run_id)
    assert cluster.assign(attempt_id="t1", run_id="r1").error is None
    assert cluster.assign(attempt_id="t2", run_id="r2").error is not None
    outcome = cluster.apply(c.DeleteQueue(at=1, name="nights"))
    assert outcome.changes == (ch.QueueChanged(ch.QueueSettings(name="nights")),)
    assert cluster.assign(attempt_id="t2", run_id="r2").error is None


# --- co-located tasks -------------------------------------------------------------------------------------------------


def test_colocated_tasks_stay_on_one_agent_while_it_is_up(cluster: Cluster) -> None:
    cluster.register("a1")
    cluster.register("a2")
    cluster.submit(a_plan(a_task("one", gang="g"), a_task("two", gang="g")))
    assert cluster.assign("one", "t1").error is None
    elsewhere = c.Assignment(attempt_id="t2", run_id="r1", position=1, agent_id="a2", agent_epoch=1)
    outcome = cluster.apply(c.AssignTasks(at=cluster.now, assignments=(elsewhere,)))
    assert "networks and volumes are on agent a1" in str(outcome.value["refused"])
    cluster.apply(c.LoseAgent(at=1, agent_id="a1", epoch=1, reason="silent"))
    outcome = cluster.apply(c.AssignTasks(at=cluster.now, assignments=(elsewhere,)))
    assert outcome.value["refused"] == {}


def test_tasks_fail_when_their_volumes_are_lost_with_the_agent(
    cluster: Cluster,
) -> None:
    cluster.register()
    tasks = (
        a_task("build", gang="g", volume="v", retry=retrying(lost=3)),
        a_task("test", gang="g", volume="v", needs=("build",), retry=retrying(lost=3)),
        a_task("late", gang="g", volume="v", needs=("test",)),
        a_task("apart", needs=("build",)),
    )
    cluster.submit(a_plan(*tasks))
    cluster.assign("build", "t1")
    finish(cluster, "t1")
    cluster.assign("test", "t2")
    cluster.apply(c.LoseAgent(at=cluster.now, agent_id="a1", epoch=1, reason="silent"))
    told = {name: task_of(cluster, "r1", name)["state"] for name in ("build", "test", "late", "apart")}
    assert told == {"build": "succeeded", "test": "failed", "late": "failed", "apart": "queued"}
    assert "volumes that it shares are lost with their agent: silent" in task_of(cluster, "r1", "test")["reason"]


def test_colocated_tasks_without_lost_data_move_to_another_agent(cluster: Cluster) -> None:
    cluster.register()
    cluster.submit(a_plan(a_task("one", gang="g"), a_task("two", gang="g", needs=("one",))))
    cluster.submit(a_plan(a_task("one", gang="g", volume="v", retry=retrying(lost=3))), "r2")
    cluster.assign("one", "t1")
    finish(cluster, "t1")
    cluster.assign("one", "t2", "r2")
    cluster.apply(c.LoseAgent(at=cluster.now, agent_id="a1", epoch=1, reason="silent"))
    assert task_of(cluster, "r1", "two")["state"] == "queued"
    assert task_of(cluster, "r2", "one")["state"] == "queued"


def test_colocated_tasks_need_an_agent_large_enough_for_each() -> None:
    small = a_task("small", gang="g", resources=Resources(cpus_milli=100))
    large = a_task("large", gang="g", resources=Resources(cpus_milli=900, memory_bytes=5))
    alone = a_task("alone", resources=Resources(cpus_milli=100))
    asked = [demands.from_json(text) for text in demands.demands_of(a_plan(small, large, alone))]
    assert asked[0].resources.cpus_milli == 100
    assert (asked[0].whole.cpus_milli, asked[0].whole.memory_bytes) == (900, 5)
    assert asked[2].whole.cpus_milli == 100


# --- many placements in one command -----------------------------------------------------------------------------------


def test_assignments_in_one_command_are_checked_individually(cluster: Cluster) -> None:
    cluster.register(slots=2)
    for number in range(4):
        cluster.submit(run_id=f"r{number}")
    wanted = tuple(
        c.Assignment(attempt_id=f"t{n}", run_id=f"r{n}", position=0, agent_id="a1", agent_epoch=1) for n in (0, 9, 1, 2)
    )
    outcome = cluster.apply(c.AssignTasks(at=cluster.now, assignments=wanted))
    refused = outcome.value["refused"]
    assert isinstance(refused, dict)
    assert sorted(refused) == ["t2", "t9"]
    assert [type(change).__name__ for change in outcome.changes] == ["AttemptPlaced", "RunActivated"] * 2
    assert {effect.attempt_id for effect in outcome.effects if hasattr(effect, "attempt_id")} == {"t0", "t1"}


# --- queue timeout and priority ---------------------------------------------------------------------------------------


def test_a_task_past_its_queue_timeout_fails_with_its_run(cluster: Cluster) -> None:
    task = replace(a_task(), queue_timeout_s=2.5)
    outcome = cluster.submit(a_plan(task))
    (queued,) = [change for change in outcome.changes if isinstance(change, ch.TaskQueued)]
    assert queued.task.expires_at == cluster.now + 2_500
    assert cluster.apply(c.ExpireTask(at=cluster.now + 2_499, run_id="r1", position=0)).error is not None
    outcome = cluster.apply(c.ExpireTask(at=cluster.now + 2_500, run_id="r1", position=0))
    assert outcome.changes == (ch.TaskUnqueued("r1", 0), ch.RunEnded("r1"))
    assert state_of(cluster, "r1") == (
        "failed",
        "task 'main': it waited for a place for longer than its queue_timeout of 2.5 s",
    )


def test_the_priority_of_a_run_can_be_changed_until_it_ends(cluster: Cluster) -> None:
    cluster.submit()
    outcome = cluster.apply(c.SetRunPriority(at=1, run_id="r1", priority=7, owner="o"))
    assert outcome.changes == (ch.RunReprioritised("r1", 7),)
    assert cluster.apply(c.SetRunPriority(at=1, run_id="r1", priority=7, owner="o")).changes == ()
    cluster.apply(c.CancelRun(at=1, run_id="r1", owner="o", reason="x"))
    assert cluster.apply(c.SetRunPriority(at=1, run_id="r1", priority=8, owner="o")).error is not None


# --- cancelling a task ------------------------------------------------------------------------------------------------


def test_cancelling_a_waiting_task_skips_its_dependents(cluster: Cluster) -> None:
    cluster.submit(a_plan(a_task("a"), a_task("b", needs=("a",)), a_task("c")))
    outcome = cluster.apply(c.CancelTask(at=1, run_id="r1", task="a", owner="o", reason="not wanted"))
    assert outcome.changes == (ch.TaskUnqueued("r1", 0),)
    assert (task_of(cluster, "r1", "a")["state"], task_of(cluster, "r1", "b")["state"]) == ("cancelled", "skipped")
    assert task_of(cluster, "r1", "c")["state"] == "queued"
    assert cluster.apply(c.CancelTask(at=1, run_id="r1", task="a", owner="o", reason="again")).value["is_new"] is False


def test_cancelled_running_task_is_stopped_and_not_retried(cluster: Cluster) -> None:
    cluster.register()
    cluster.submit(a_plan(a_task(retry=retrying(lost=3, failure=3))))
    cluster.assign()
    outcome = cluster.apply(c.CancelTask(at=1, run_id="r1", task="main", owner="o", reason="not wanted"))
    (effect,) = outcome.effects
    assert (effect.attempt_id, effect.reason) == ("t1", "not wanted")  # type: ignore[union-attr]
    finish(cluster, "t1", FAILED)
    assert task_of(cluster, "r1")["state"] == "failed"


# --- more memory ------------------------------------------------------------------------------------------------------


def test_oom_retry_raises_memory_up_to_the_maximum(cluster: Cluster) -> None:
    cluster.register(memory_bytes=8 * GIB)
    policy = Retry(limits={FailureClass.OOM: 3}, memory=MemoryGrowth(factor=2, most=3 * GIB))
    task = a_task(resources=Resources(memory_bytes=GIB), retry=policy)
    context = replace(task.contexts[0], resources=Resources(memory_bytes=GIB))
    cluster.submit(a_plan(replace(task, contexts=(context,))))
    had = []
    for number in range(3):
        cluster.now += 100_000
        assert cluster.assign(attempt_id=f"t{number}").error is None
        finish(cluster, f"t{number}", OOM)
        row = task_of(cluster, "r1")
        spec = demands.codec.from_json(type(task), row["spec"])
        had.append((row["memory_bytes"], spec.contexts[0].resources.memory_bytes))
        assert demands.from_json(row["demand"]).resources.memory_bytes == row["memory_bytes"]
    assert had == [(2 * GIB, 2 * GIB), (3 * GIB, 3 * GIB), (3 * GIB, 3 * GIB)]


def test_a_task_gets_no_more_memory_than_the_largest_agent_has(cluster: Cluster) -> None:
    cluster.register(memory_bytes=3 * GIB)
    policy = Retry(limits={FailureClass.OOM: 3}, memory=MemoryGrowth(factor=10))
    cluster.submit(a_plan(a_task(resources=Resources(memory_bytes=GIB), retry=policy)))
    cluster.assign()
    finish(cluster, "t1", OOM)
    assert task_of(cluster, "r1")["memory_bytes"] == 3 * GIB


# --- retrying a run ---------------------------------------------------------------------------------------------------


def ended(cluster: Cluster) -> None:
    """Complete a run in which the first task succeeds, the second fails, and the third is skipped."""
    cluster.register()
    cluster.submit(a_plan(a_task("a"), a_task("b", needs=("a",)), a_task("c", needs=("b",))))
    cluster.assign("a", "t1")
    finish(cluster, "t1")
    cluster.assign("b", "t2")
    finish(cluster, "t2", FAILED)
    assert state_of(cluster, "r1")[0] == "failed"


def test_a_whole_run_can_be_retried(cluster: Cluster) -> None:
    ended(cluster)
    outcome = cluster.apply(c.RetryRun(at=cluster.now, run_id="r2", retry_of="r1", owner="p"))
    assert outcome.value == {"run_id": "r2", "number": 2, "is_new": True}
    assert [task_of(cluster, "r2", name)["state"] for name in "abc"] == ["queued", "pending", "pending"]
    row = cluster.db.execute("SELECT owner, retry_of, state FROM run WHERE id = 'r2'").fetchone()
    assert row == ("p", "r1", "queued")
    assert [type(change).__name__ for change in outcome.changes] == ["TaskQueued"]


def test_succeeded_task_is_carried_over_through_several_retries(cluster: Cluster) -> None:
    ended(cluster)
    cluster.apply(c.RetryRun(at=cluster.now, run_id="r2", retry_of="r1", owner="p", kept=("a",)))
    kept = task_of(cluster, "r2", "a")
    assert (kept["state"], kept["kept_from"], kept["reason"]) == ("succeeded", "r1", "kept from demo#1")
    assert task_of(cluster, "r2", "b")["state"] == "queued"
    cluster.assign("b", "t3", "r2")
    finish(cluster, "t3", FAILED)
    cluster.apply(c.RetryRun(at=cluster.now, run_id="r3", retry_of="r2", owner="p", kept=("a",)))
    assert task_of(cluster, "r3", "a")["kept_from"] == "r1"


def test_unsuccessful_task_cannot_be_carried_over(cluster: Cluster) -> None:
    ended(cluster)
    refusal = cluster.apply(c.RetryRun(at=1, run_id="r2", retry_of="r1", owner="p", kept=("a", "b"))).error
    assert refusal is not None
    assert cluster.db.execute("SELECT COUNT(*) FROM run").fetchone() == (1,)


def test_a_repeated_retry_request_makes_one_run(cluster: Cluster) -> None:
    ended(cluster)
    again = {"retry_of": "r1", "owner": "p", "request_key": "k", "request_sha256": "x"}
    cluster.apply(c.RetryRun(at=cluster.now, run_id="r2", **again))
    outcome = cluster.apply(c.RetryRun(at=cluster.now, run_id="r3", **again))
    assert outcome.value == {"run_id": "r2", "number": 2, "is_new": False}


def test_retry_with_no_task_to_rerun_finishes_immediately(cluster: Cluster) -> None:
    cluster.register()
    cluster.submit()
    cluster.assign()
    finish(cluster, "t1")
    cluster.apply(c.RetryRun(at=cluster.now, run_id="r2", retry_of="r1", owner="p", kept=("main",)))
    assert state_of(cluster, "r2")[0] == "succeeded"


# --- agents -----------------------------------------------------------------------------------------------------------


def test_a_drain_stores_its_deadline_until_the_agent_resumes(cluster: Cluster) -> None:
    cluster.register()
    outcome = cluster.apply(c.SetAgentDrain(at=1, agent_id="a1", is_draining=True, until=99))
    (change,) = outcome.changes
    assert isinstance(change, ch.AgentChanged)
    assert (change.is_draining, change.drain_until) == (True, 99)
    (change,) = cluster.apply(c.SetAgentDrain(at=1, agent_id="a1", is_draining=False, until=99)).changes
    assert isinstance(change, ch.AgentChanged)
    assert (change.is_draining, change.drain_until) == (False, None)


def test_busy_agent_is_removed_only_by_force(cluster: Cluster) -> None:
    cluster.register()
    cluster.submit(a_plan(a_task(retry=retrying(lost=1))))
    cluster.assign()
    refusal = cluster.apply(c.RemoveAgent(at=1, agent_id="a1")).error
    assert refusal is not None
    assert "at work on 1 task" in str(refusal)
    outcome = cluster.apply(c.RemoveAgent(at=cluster.now, agent_id="a1", is_forced=True))
    assert outcome.value == {"lost": ["t1"]}
    assert isinstance(outcome.changes[-1], ch.AgentRemoved)
    assert task_of(cluster, "r1")["state"] == "queued"
    assert cluster.db.execute("SELECT COUNT(*) FROM agent").fetchone() == (0,)


def test_a_removed_agent_returns_with_a_higher_epoch(cluster: Cluster) -> None:
    assert [cluster.register("a1", incarnation) for incarnation in ("i1", "i2")] == [1, 2]
    cluster.apply(c.RemoveAgent(at=1, agent_id="a1"))
    assert cluster.apply(c.LoseAgent(at=1, agent_id="a1", epoch=2, reason="x")).error is not None
    assert cluster.register("a1", "i2") == 3


def test_pause_of_agent_loss_detection_is_stored(cluster: Cluster) -> None:
    cluster.apply(c.PauseLosses(at=1, until=77, reason="many at once"))
    row = cluster.db.execute("SELECT value FROM meta WHERE key = 'losses_paused_until'").fetchone()
    assert row == ("77",)


def test_the_scheduler_ignores_an_agent_with_a_damaged_row(cluster: Cluster) -> None:
    cluster.register()
    cluster.db.execute("UPDATE agent SET info = 'nothing'")
    outcome = cluster.apply(c.SetAgentDrain(at=1, agent_id="a1", is_draining=True))
    assert outcome.changes == (ch.AgentRemoved("a1"),)


def test_a_state_of_another_version_is_refused(cluster: Cluster) -> None:
    cluster.db.execute("UPDATE meta SET value = '1' WHERE key = 'schema'")
    with pytest.raises(PistageError) as refusal:
        machine.create_tables(cluster.db)
    assert refusal.value.code is Code.STORAGE
