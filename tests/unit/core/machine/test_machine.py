"""Tests of the basic life cycle of runs, tasks and agents in the masters' replicated state machine.

They check the effects of each Raft command on the tables, and when it is rejected.

An attempt is one execution of a task, and its fencing token identifies the valid assignment. An agent's epoch grows
with each restart or return. A request key makes a submission idempotent.
"""

import json

import pytest

from pistage.core import commands as c
from pistage.core import machine
from pistage.core.machine.outcome import Transaction
from pistage.core.model import Result, State
from pistage.core.plans.plan import FailureClass, Resources, When
from pistage.errors import Code
from tests.support.core.machine.cluster import DONE, FAILED, Cluster
from tests.support.core.plans import a_plan, a_task, retrying


def test_successful_run_records_its_history(cluster: Cluster) -> None:
    cluster.register()
    cluster.submit()
    assert cluster.run() == ("queued", "")
    outcome = cluster.run_to("main", DONE)
    assert cluster.run() == ("succeeded", "")
    assert outcome.effects == (machine.ReleaseRun(run_id="r1", agent_ids=("a1",)),)
    assert cluster.kinds() == [
        "run_submitted",
        "task_queued",
        "task_assigned",
        "run_started",
        "attempt_accepted",
        "task_finished",
        "run_finished",
    ]


def test_fencing_token_of_an_attempt_is_the_log_index_of_its_assignment(cluster: Cluster) -> None:
    cluster.register()
    cluster.submit()
    outcome = cluster.assign()
    assert outcome.value == {"fence": cluster.index, "refused": {}}
    assert outcome.effects == (machine.SendAssignment(attempt_id="t1", agent_id="a1"),)


def test_runs_of_one_pipeline_are_numbered(cluster: Cluster) -> None:
    numbers = [cluster.submit(run_id=f"r{n}").value["number"] for n in range(3)]
    other = cluster.submit(a_plan(name="other"), run_id="x").value["number"]
    assert (numbers, other) == ([1, 2, 3], 1)


def test_repeated_request_returns_the_original_run(cluster: Cluster) -> None:
    cluster.submit(request_key="k", request_sha256="s")
    again = cluster.submit(run_id="r2", request_key="k", request_sha256="s")
    assert again.value == {"run_id": "r1", "number": 1, "is_new": False}
    other_body = cluster.submit(run_id="r3", request_key="k", request_sha256="t")
    assert other_body.error is not None and other_body.error.code is Code.CONFLICT
    assert cluster.db.execute("SELECT COUNT(*) FROM run").fetchone() == (1,)


def test_request_key_expires_by_raft_log_time(cluster: Cluster) -> None:
    cluster.submit(request_key="k", request_sha256="s")
    cluster.now += 24 * 3_600_000 + 1
    assert cluster.submit(run_id="r2", request_key="k", request_sha256="t").value["is_new"] is True


def test_a_task_waits_only_for_the_tasks_that_it_needs(cluster: Cluster) -> None:
    cluster.register()
    cluster.submit(a_plan(a_task("a"), a_task("b"), a_task("c", needs=("a", "b"))))
    assert cluster.states() == {"a": "queued", "b": "queued", "c": "pending"}
    cluster.run_to("a", DONE)
    assert cluster.states()["c"] == "pending"
    cluster.run_to("b", DONE)
    assert cluster.states()["c"] == "queued"


def test_a_failed_task_skips_only_the_tasks_that_need_it(cluster: Cluster) -> None:
    cluster.register()
    tasks = (a_task("a"), a_task("b", needs=("a",)), a_task("c", needs=("b",)), a_task("d"))
    cluster.submit(a_plan(*tasks))
    cluster.run_to("a", FAILED)
    assert cluster.states() == {"a": "failed", "b": "skipped", "c": "skipped", "d": "queued"}
    assert cluster.run()[0] == "running"
    cluster.run_to("d", DONE)
    assert cluster.run() == ("failed", "task 'a': exit code 1")


def test_tasks_with_when_failure_or_always_run_after_a_failure(cluster: Cluster) -> None:
    cluster.register()
    on_failure = a_task("mend", needs=("a",), when=When.FAILURE)
    always = a_task("clean", needs=("a",), when=When.ALWAYS)
    cluster.submit(a_plan(a_task("a"), on_failure, always))
    cluster.run_to("a", FAILED)
    assert cluster.states() == {"a": "failed", "mend": "queued", "clean": "queued"}


def test_a_task_with_when_failure_is_skipped_after_success(cluster: Cluster) -> None:
    cluster.register()
    cluster.submit(a_plan(a_task("a"), a_task("mend", needs=("a",), when=When.FAILURE)))
    cluster.run_to("a", DONE)
    assert cluster.states()["mend"] == "skipped"
    assert cluster.run()[0] == "succeeded"


def test_task_does_not_wait_for_a_task_that_the_plan_skips(cluster: Cluster) -> None:
    cluster.submit(a_plan(a_task("a", skip_reason="before the start node"), a_task("b", needs=("a",))))
    assert cluster.states() == {"a": "skipped", "b": "queued"}


def test_a_run_of_skipped_tasks_succeeds_at_once(cluster: Cluster) -> None:
    cluster.submit(a_plan(a_task("a", skip_reason="not today")))
    assert cluster.run()[0] == "succeeded"


def test_a_failed_task_is_retried_after_a_backoff_up_to_its_limit(cluster: Cluster) -> None:
    cluster.register()
    cluster.submit(a_plan(a_task(retry=retrying(failure=1))))
    cluster.run_to("main", FAILED)
    assert cluster.states() == {"main": "queued"}
    (ready_at,) = cluster.db.execute("SELECT ready_at FROM task").fetchone()
    assert cluster.now + 900 <= ready_at <= cluster.now + 1_100
    early = cluster.assign(attempt_id="early")
    assert early.error is not None and early.error.code is Code.CONFLICT
    cluster.now = ready_at
    cluster.run_to("main", FAILED)
    assert cluster.run() == ("failed", "task 'main': exit code 1")


def test_each_class_of_failure_has_a_limit_of_its_own(cluster: Cluster) -> None:
    cluster.register()
    cluster.submit(a_plan(a_task(retry=retrying(failure=1, lost=1))))
    lost = Result(state=State.LOST, failure=FailureClass.LOST, reason="gone")
    for result in (FAILED, lost):
        cluster.run_to("main", result)
        assert cluster.states() == {"main": "queued"}
        cluster.now += 100_000
    cluster.run_to("main", lost)
    assert cluster.run()[0] == "lost"


def test_stale_fencing_token_is_rejected_but_a_repeated_report_is_not(cluster: Cluster) -> None:
    cluster.register()
    cluster.submit()
    fence = int(str(cluster.assign().value["fence"]))
    assert cluster.finish("t1", fence + 1).value == {"refused": ["t1"]}
    assert cluster.finish("t1", fence).value == {"refused": []}
    before = cluster.kinds()
    assert cluster.finish("t1", fence, FAILED).value == {"refused": []}
    assert (cluster.run()[0], cluster.kinds()) == ("succeeded", before)
    assert cluster.finish("nobody", 1).value == {"refused": ["nobody"]}


def test_cancel_ends_waiting_tasks_and_stops_running_ones(cluster: Cluster) -> None:
    cluster.register()
    cluster.submit(a_plan(a_task("a"), a_task("b"), a_task("c", needs=("a",))))
    fence = int(str(cluster.assign("a").value["fence"]))
    cancel = c.CancelRun(at=cluster.now, run_id="r1", owner="o", reason="enough")
    outcome = cluster.apply(cancel)
    assert outcome.effects == (machine.CancelAttempt(attempt_id="t1", agent_id="a1", reason="enough"),)
    assert cluster.states() == {"a": "running", "b": "cancelled", "c": "cancelled"}
    assert cluster.run()[0] == "running"
    assert cluster.apply(cancel).effects == ()
    cluster.finish("t1", fence, Result(state=State.CANCELLED, reason="enough"))
    assert cluster.run() == ("cancelled", "enough")


def test_a_cancelled_run_is_not_retried(cluster: Cluster) -> None:
    cluster.register()
    cluster.submit(a_plan(a_task(retry=retrying(failure=5))))
    fence = int(str(cluster.assign().value["fence"]))
    cluster.apply(c.CancelRun(at=cluster.now, run_id="r1", owner="o", reason="enough"))
    cluster.finish("t1", fence, FAILED)
    assert cluster.run()[0] == "failed"


def test_attempts_of_a_lost_agent_are_lost_and_their_tasks_retried(cluster: Cluster) -> None:
    epoch = cluster.register()
    cluster.submit(a_plan(a_task(retry=retrying(lost=3))))
    fence = int(str(cluster.assign().value["fence"]))
    lose = c.LoseAgent(at=cluster.now, agent_id="a1", epoch=epoch, reason="silent")
    assert cluster.apply(lose).value == {"lost": ["t1"]}
    assert cluster.states() == {"main": "queued"}
    assert cluster.finish("t1", fence).value == {"refused": ["t1"]}
    again = cluster.apply(lose)
    assert again.error is not None and again.error.code is Code.CONFLICT


def test_an_agent_that_restarts_or_returns_gets_a_higher_epoch(cluster: Cluster) -> None:
    assert [cluster.register(), cluster.register(), cluster.register(incarnation="i2")] == [1, 1, 2]
    cluster.apply(c.LoseAgent(at=1, agent_id="a1", epoch=2, reason="silent"))
    assert cluster.register(incarnation="i2") == 3


@pytest.mark.parametrize(
    ("wanted", "is_free"),
    [
        (Resources(cpus_milli=4000), True),
        (Resources(cpus_milli=4001), False),
        (Resources(memory_bytes=(1 << 30) + 1), False),
        (Resources(gpus=1), False),
    ],
)
def test_an_assignment_never_exceeds_the_agents_free_resources(
    cluster: Cluster,
    wanted: Resources,
    is_free: bool,
) -> None:
    cluster.register()
    cluster.submit(a_plan(a_task(resources=wanted)))
    assert (cluster.assign().error is None) is is_free


def test_an_agent_runs_no_more_tasks_than_it_has_slots(cluster: Cluster) -> None:
    cluster.register(slots=1)
    cluster.submit(a_plan(a_task("a"), a_task("b")))
    assert cluster.assign("a", "t1").error is None
    assert cluster.assign("b", "t2").error is not None


def test_draining_agents_and_old_epochs_get_no_assignments(cluster: Cluster) -> None:
    cluster.register()
    cluster.submit()
    assert cluster.assign(epoch=2).error is not None
    cluster.apply(c.SetAgentDrain(at=1, agent_id="a1", is_draining=True))
    assert cluster.assign().error is not None
    cluster.apply(c.SetAgentDrain(at=1, agent_id="a1", is_draining=False))
    assert cluster.assign().error is None


def test_a_refused_command_changes_nothing(cluster: Cluster) -> None:
    cluster.submit(request_key="k", request_sha256="s")
    before = list(cluster.db.iterdump())
    cluster.submit(run_id="r2", request_key="k", request_sha256="t")
    cluster.assign("nothing")
    after = list(cluster.db.iterdump())
    assert [line for line in after if '"meta"' not in line] == [line for line in before if '"meta"' not in line]


def test_unfinished_steps_end_with_their_attempt(cluster: Cluster) -> None:
    cluster.register()
    cluster.submit()
    fence = int(str(cluster.assign().value["fence"]))
    key = {"attempt_id": "t1", "fence": fence, "at": 5}
    cluster.report(c.Accepted(**key, notes=("images were not used",)), c.StepStarted(**key, step="1", container="x"))
    cluster.report(c.StepStarted(**key, step="1"), c.StepFinished(**key, step="1", result=FAILED))
    cluster.report(c.StepStarted(**key, step="2"), c.Finished(**key, result=FAILED))
    rows = cluster.db.execute("SELECT id, state, exit_code, container FROM step ORDER BY id").fetchall()
    assert rows == [("1", "failed", 1, "x"), ("2", "failed", None, "")]
    assert json.loads(cluster.db.execute("SELECT notes FROM run").fetchone()[0]) == ["images were not used"]


def test_actions_are_versioned_by_their_text(cluster: Cluster) -> None:
    def put(sha256: str) -> machine.Outcome:
        return cluster.apply(c.PutAction(at=1, project="default", owner="o", name="n", text=sha256, sha256=sha256))

    assert [put("a").value, put("a").value, put("b").value] == [
        {"version": 1, "is_new": True},
        {"version": 1, "is_new": False},
        {"version": 2, "is_new": True},
    ]
    delete = c.DeleteAction(at=1, project="default", name="n")
    assert cluster.apply(delete).value == {"versions": 2}
    refused = cluster.apply(delete)
    assert refused.error is not None and refused.error.code is Code.NOT_FOUND


def test_a_cluster_is_founded_once(cluster: Cluster) -> None:
    assert cluster.apply(c.FoundCluster(at=1, cluster_id="x")).error is None
    assert cluster.apply(c.FoundCluster(at=1, cluster_id="x")).error is None
    other = cluster.apply(c.FoundCluster(at=1, cluster_id="y"))
    assert other.error is not None and other.error.code is Code.CONFLICT


def test_the_same_commands_give_the_same_tables() -> None:
    def history() -> list[str]:
        cluster = Cluster()
        cluster.register()
        cluster.submit(a_plan(a_task("a", retry=retrying(failure=2)), a_task("b", needs=("a",))))
        for result in (FAILED, FAILED, DONE):
            cluster.run_to("a", result)
            cluster.now += 100_000
        cluster.run_to("b", DONE)
        dump = list(cluster.db.iterdump())
        cluster.db.close()
        return dump

    assert history() == history()


def test_one_command_can_record_100000_events(cluster: Cluster) -> None:
    turn = Transaction(cluster.db, 7, 1)
    for _ in range(100_000):
        turn.record("r1", "task_finished")
    turn.write_events()
    later = Transaction(cluster.db, 8, 1)
    later.record("r1", "run_finished")
    later.write_events()
    assert cluster.kinds()[-1] == "run_finished"


def test_an_attempt_ends_even_if_its_task_is_damaged(cluster: Cluster) -> None:
    epoch = cluster.register()
    cluster.submit(a_plan(a_task(retry=retrying(lost=3))))
    cluster.submit(a_plan(a_task(retry=retrying(lost=3))), run_id="r2")
    cluster.assign()
    cluster.assign(attempt_id="t2", run_id="r2")
    cluster.db.execute("UPDATE task SET spec = '{' WHERE run_id = 'r1'")
    outcome = cluster.apply(c.LoseAgent(at=cluster.now, agent_id="a1", epoch=epoch, reason="silent"))
    assert outcome.error is None
    assert (cluster.run("r1")[0], cluster.states("r2")) == ("lost", {"main": "queued"})
