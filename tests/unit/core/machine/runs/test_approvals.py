"""Tests of manual approvals in the masters' state machine: when a task waits, who may decide, and what follows.

The `runner` role may start runs, and `may_fail` allows a task to fail. A run's idle time is the time that it spends
only waiting for approvals.
"""

import json
from collections.abc import Iterator
from dataclasses import replace
from random import Random
from typing import Any

import pytest

from pistage.core import commands as c
from pistage.core import machine
from pistage.core.access import Role, UserKind
from pistage.core.notices import End, Notify, Receiver
from pistage.core.plans.approvals import Approval
from pistage.core.plans.plan import Concurrency, Overflow, Plan, Task, When
from pistage.core.plans.runtime_expressions import Matrix
from pistage.core.retention import Drop
from pistage.core.trigger_settings import After, AfterRule, Ending
from pistage.errors import Code
from tests.support.core.machine.cluster import DONE, FAILED, Cluster
from tests.support.core.plans import a_plan, a_task, retrying

ROLES = {"o": Role.ADMIN, "ada": Role.ADMIN, "bob": Role.RUNNER, "eve": Role.VIEWER, "bot": Role.ADMIN}
LEGS = (c.Leg(label="a", matrix="{}"), c.Leg(label="b", matrix="{}"))
WEEK_MS = 7 * 86_400_000


@pytest.fixture
def bare() -> Iterator[Cluster]:
    """Yield a cluster without users."""
    cluster = Cluster()
    cluster.apply(c.RaiseVersion(at=1, command_version=4))
    cluster.register()
    yield cluster
    cluster.db.close()


@pytest.fixture
def cluster(bare: Cluster) -> Cluster:
    """Return a cluster with users. `o` starts the runs, and `bot` is a service account."""
    for name, role in ROLES.items():
        kind = UserKind.SERVICE if name == "bot" else UserKind.LOCAL
        assert bare.apply(c.AddUser(name=name, user_kind=kind, owner="cluster")).error is None
        assert bare.apply(c.PutMember(project="default", user=name, role=role, owner="cluster")).error is None
    return bare


def gated(task: Task | None = None, **approval: Any) -> Task:
    return replace(task or a_task("deploy"), approval=Approval(**approval))


def gated_matrix() -> Task:
    return replace(gated(), matrix=Matrix(lists=(("n", '["a", "b"]'),)))


def resolve(cluster: Cluster, **known: Any) -> None:
    """Resolve the due tasks, as the leader would."""
    due = cluster.db.execute("SELECT run_id, position FROM task WHERE late_state = 'due' AND state = 'pending'")
    resolutions = tuple(c.Resolution(run_id=run_id, position=position, **known) for run_id, position in due)
    assert resolutions
    cluster.apply(c.ResolveTasks(at=cluster.now, resolutions=resolutions))


def ask(cluster: Cluster, plan: Plan | None = None, run_id: str = "r1", **known: Any) -> None:
    cluster.submit(plan or a_plan(gated()), run_id)
    resolve(cluster, **known)


def decide(cluster: Cluster, owner: str = "ada", **fields: Any) -> machine.Outcome:
    usual = {"run_id": "r1", "task": "deploy", "role_max": Role.ADMIN, "is_approved": True}
    return cluster.apply(c.DecideApproval(at=cluster.now, owner=owner, **usual | fields))


def code_of(outcome: machine.Outcome) -> Code | None:
    return outcome.error and outcome.error.code


def approvals(cluster: Cluster, run_id: str = "r1") -> list[str]:
    return [state for (state,) in cluster.db.execute("SELECT state FROM approval WHERE run_id = ?", (run_id,))]


def test_task_waits_for_approval_after_its_needs_and_is_then_queued(cluster: Cluster) -> None:
    deploy = replace(gated(a_task("deploy", needs=("build",))), queue_timeout_s=1)
    cluster.submit(a_plan(a_task("build"), a_task("other"), deploy))
    assert code_of(decide(cluster)) is Code.CONFLICT, "nobody approves in advance"
    cluster.run_to("build", DONE)
    resolve(cluster)
    cluster.run_to("other", DONE)
    assert (cluster.states()["deploy"], approvals(cluster)) == ("pending", ["waiting"])
    assert cluster.assign("deploy").error is not None
    cluster.now += 60_000
    (queued,) = decide(cluster, comment="fine").changes
    assert queued.task.expires_at == cluster.now + 1000, "the queue timeout begins now"
    cluster.run_to("deploy", DONE)
    assert cluster.run() == ("succeeded", "")
    kept = cluster.db.execute("SELECT decided_by, decided_at, comment FROM approval").fetchall()
    assert kept == [("ada", cluster.now, "fine")]


def test_skipped_task_requests_no_approval(cluster: Cluster) -> None:
    ask(cluster, skip_reason="its condition is false")
    cluster.submit(a_plan(a_task("build"), gated(a_task("deploy", needs=("build",)))), "r2")
    cluster.run_to("build", FAILED, "r2")
    assert [cluster.states(run)["deploy"] for run in ("r1", "r2")] == ["skipped", "skipped"]
    assert approvals(cluster) == approvals(cluster, "r2") == []


@pytest.mark.parametrize(
    ("approval", "allowed"),
    [
        ({}, {"ada", "bob"}),
        ({"allows_self": True}, {"o", "ada", "bob"}),
        ({"by": ("role:editor",)}, {"ada"}),
        ({"by": ("bob", "eve", "bot", "o")}, {"bob"}),
        ({"by": ("group:ops",)}, {"bob"}),
    ],
)
def test_only_listed_human_users_with_the_runner_role_can_decide(
    cluster: Cluster, approval: Any, allowed: set[str]
) -> None:
    cluster.db.execute("UPDATE user SET groups = ? WHERE name IN ('bob', 'eve')", (json.dumps(["ops"]),))
    codes = {}
    for name in (*ROLES, "cluster", "local", "gone"):
        ask(cluster, a_plan(gated(**approval)), name)
        codes[name] = code_of(decide(cluster, name, run_id=name))
    assert codes == {name: None if name in allowed else Code.FORBIDDEN for name in codes}


def test_decision_uses_the_current_role_limited_by_the_token(cluster: Cluster) -> None:
    ask(cluster, a_plan(gated(by=("role:admin",))))
    assert code_of(decide(cluster, role_max=Role.RUNNER)) is Code.FORBIDDEN
    cluster.apply(c.RemoveMember(project="default", user="ada"))
    assert code_of(decide(cluster)) is Code.FORBIDDEN
    cluster.apply(c.SetOperator(name="bob", is_operator=True))
    assert code_of(decide(cluster, "bob")) is None


def test_cluster_token_can_decide_if_there_are_no_human_users(bare: Cluster) -> None:
    bare.apply(c.AddUser(name="bot", user_kind=UserKind.SERVICE, is_operator=True, owner="cluster"))
    ask(bare, a_plan(gated(by=("ada",))))
    assert code_of(decide(bare, "bot")) is Code.FORBIDDEN
    assert code_of(decide(bare, "cluster")) is None


def test_the_first_decision_counts_and_may_be_repeated(cluster: Cluster) -> None:
    ask(cluster)
    assert [decide(cluster).value["is_new"] for _ in range(2)] == [True, False]
    others = (decide(cluster, "bob"), decide(cluster, is_approved=False), decide(cluster, inputs={"a": "b"}))
    assert [str(one.error) for one in others] == ["ada has approved the task 'deploy' already"] * 3
    assert cluster.kinds().count("task_queued") == 1


def test_rejection_cancels_the_task_despite_may_fail(cluster: Cluster) -> None:
    after = [a_task(when, needs=("deploy",), when=when) for when in When]
    ask(cluster, a_plan(replace(gated(), may_fail=True), *after))
    decide(cluster, is_approved=False, comment="not today")
    assert cluster.states() == {"deploy": "cancelled", "success": "skipped", "failure": "skipped", "always": "queued"}
    cluster.run_to("always", DONE)
    assert cluster.run() == ("cancelled", "task 'deploy': rejected by ada: not today")


def test_an_approval_expires_at_its_time_and_no_sooner(cluster: Cluster) -> None:
    ask(cluster)
    expire = c.ExpireApprovals(at=cluster.now + WEEK_MS - 1, tasks=(("r1", 0), ("gone", 0)))
    assert cluster.apply(expire).value == {"expired": 0}
    cluster.now += WEEK_MS
    assert code_of(decide(cluster)) is Code.CONFLICT
    assert [cluster.apply(replace(expire, at=cluster.now)).value["expired"] for _ in range(2)] == [1, 0]
    assert cluster.run() == ("cancelled", "task 'deploy': nobody approved it in time")


def test_a_clock_that_was_ahead_does_not_extend_the_wait(cluster: Cluster) -> None:
    cluster.now = 5 * WEEK_MS
    ask(cluster)
    cluster.apply(c.TurnBack(at=1000, was=cluster.now))
    assert cluster.db.execute("SELECT until FROM approval").fetchall() == [(1000 + WEEK_MS,)]


@pytest.mark.parametrize("is_matrix", [False, True])
@pytest.mark.parametrize("of_task", [False, True])
def test_a_cancel_withdraws_the_request(cluster: Cluster, is_matrix: bool, of_task: bool) -> None:
    ask(cluster, a_plan(gated_matrix() if is_matrix else gated()), legs=LEGS if is_matrix else ())
    about = {"at": cluster.now, "run_id": "r1", "owner": "o", "reason": "no"}
    cluster.apply(c.CancelTask(task="deploy", **about) if of_task else c.CancelRun(**about))
    assert (cluster.run()[0], approvals(cluster)) == ("cancelled", ["withdrawn"])
    assert code_of(decide(cluster)) is Code.CONFLICT


def test_automatic_retry_needs_no_new_approval(cluster: Cluster) -> None:
    ask(cluster, a_plan(gated(a_task("deploy", retry=retrying(failure=1)))))
    decide(cluster)
    cluster.run_to("deploy", FAILED)
    assert (cluster.states()["deploy"], cluster.kinds().count("approval_asked")) == ("queued", 1)


def test_retry_needs_a_new_approval_from_a_user_who_neither_started_nor_retried_the_run(cluster: Cluster) -> None:
    cluster.apply(c.AddUser(name="cy", is_operator=True, owner="cluster"))
    ask(cluster)
    for earlier, run_id, owner in (("r1", "r2", "bob"), ("r2", "r3", "ada")):
        assert decide(cluster, "cy", run_id=earlier).error is None
        cluster.run_to("deploy", FAILED, earlier)
        cluster.apply(c.RetryRun(at=cluster.now, run_id=run_id, retry_of=earlier, owner=owner))
        cluster.apply(c.RemoveRuns(at=cluster.now, removals=(Drop(run_id=earlier, reason=""),), owner="o"))
        resolve(cluster)
    assert approvals(cluster, "r1") == approvals(cluster, "r2") == []
    codes = [code_of(decide(cluster, name, run_id="r3")) for name in ("o", "bob", "ada", "cy")]
    assert codes == [Code.FORBIDDEN, Code.FORBIDDEN, Code.FORBIDDEN, None]


def test_owners_of_the_upstream_run_and_the_trigger_cannot_approve_a_downstream_run(cluster: Cluster) -> None:
    rule = AfterRule(afters=(After(pipeline="demo", state=Ending.SUCCEEDED),))
    put = c.PutAfter(at=cluster.now, id="a", project="default", owner="ada", definition="next", source="", rule=rule)
    fence = cluster.apply(put).index
    cluster.submit()
    cluster.run_to("main", DONE)
    fires = (c.AfterFire(after_run="r1", run_id="r2"),)
    cluster.apply(
        c.FireAfters(at=cluster.now, after_id="a", fence=fence, fires=fires, plan=a_plan(gated(), name="next"))
    )
    resolve(cluster)
    codes = [code_of(decide(cluster, name, run_id="r2")) for name in ("o", "ada", "bob")]
    assert codes == [Code.FORBIDDEN, Code.FORBIDDEN, None]


def test_one_approval_covers_all_matrix_jobs_but_not_their_retry(cluster: Cluster) -> None:
    ask(cluster, a_plan(gated_matrix()), legs=LEGS)
    assert set(cluster.states().values()) == {"pending"}
    decide(cluster)
    assert cluster.states() == {"deploy": "pending", "deploy:a": "queued", "deploy:b": "queued"}
    cluster.run_to("deploy:a", DONE)
    cluster.run_to("deploy:b", FAILED)
    cluster.apply(c.RetryRun(at=cluster.now, run_id="r2", retry_of="r1", owner="o", kept=("deploy:a",)))
    assert (cluster.states("r2")["deploy:b"], approvals(cluster, "r2")) == ("pending", ["waiting"])
    decide(cluster, run_id="r2", is_approved=False)
    assert cluster.states("r2") == {"deploy": "cancelled", "deploy:a": "succeeded", "deploy:b": "cancelled"}


def test_run_awaiting_approval_keeps_its_concurrency_slot(cluster: Cluster) -> None:
    plan = a_plan(a_task("build"), gated(a_task("deploy", needs=("build",))))
    cluster.submit(replace(plan, concurrency=Concurrency(group="g")))
    cluster.run_to("build", DONE)
    resolve(cluster)
    cluster.submit(replace(plan, concurrency=Concurrency(group="g")), "r2")
    assert "concurrency group" in str(cluster.assign("build", run_id="r2").error)
    cluster.submit(replace(plan, concurrency=Concurrency(group="g", overflow=Overflow.CANCEL_OLD)), "r3")
    assert (cluster.run()[0], approvals(cluster)) == ("cancelled", ["withdrawn"])


def test_approval_is_withdrawn_when_the_volumes_are_lost(cluster: Cluster) -> None:
    shared = {"gang": "g1", "volume": "v"}
    cluster.submit(a_plan(a_task("build", **shared), gated(a_task("deploy", needs=("build",), **shared))))
    cluster.run_to("build", DONE)
    resolve(cluster)
    cluster.apply(c.LoseAgent(at=cluster.now, agent_id="a1", epoch=1, reason="gone"))
    assert (cluster.run()[0], approvals(cluster)) == ("failed", ["withdrawn"])


@pytest.mark.parametrize(
    "known", [{}, {"legs": LEGS}, {"failure": "its message names no output"}], ids=["volumes", "legs", "values"]
)
def test_may_fail_does_not_bypass_a_missing_approval(cluster: Cluster, known: Any) -> None:
    shared = {"gang": "g1", "volume": "v"}
    gate = replace(gated(a_task("deploy", needs=("build",), **shared)), may_fail=True)
    gate = replace(gate, matrix=gated_matrix().matrix if "legs" in known else None)
    cluster.submit(a_plan(a_task("build", **shared), gate, a_task("announce", needs=("deploy",))))
    cluster.run_to("build", DONE)
    resolve(cluster, **known)
    cluster.apply(c.LoseAgent(at=cluster.now, agent_id="a1", epoch=1, reason="gone"))
    assert (cluster.states()["announce"], cluster.run()[0]) == ("skipped", "cancelled")


def test_only_subscribed_channels_are_notified_of_an_approval(cluster: Cluster) -> None:
    wishes = {"ends": {"on": tuple(End)}, "both": {"on": tuple(End), "on_approval": True}}
    for name, wish in wishes.items():
        receiver = Receiver(url="https://example.org/", **wish)
        cluster.apply(c.PutReceiver(at=cluster.now, project="default", owner="o", name=name, receiver=receiver))
    notify = (Notify(url="https://example.org/a", on_approval=True), Notify(url="https://example.org/b"))
    ask(cluster, replace(a_plan(gated()), notify=notify))
    decide(cluster)
    cluster.run_to("deploy", FAILED)
    made = cluster.db.execute("SELECT approval, COALESCE(receiver, notify) FROM delivery ORDER BY position").fetchall()
    assert made == [(0, 0), (0, "both"), (None, 1), (None, "both"), (None, "ends")]


def idle_time(cluster: Cluster, run_id: str = "r1") -> tuple[int | None, int, int]:
    sql = "SELECT idle_since, idle_ms, idle_before_start_ms FROM run WHERE id = ?"
    return tuple(cluster.db.execute(sql, (run_id,)).fetchone())  # type: ignore[return-value]


@pytest.mark.parametrize("seed", range(40))
def test_idle_time_counts_only_waiting_for_approvals(cluster: Cluster, seed: int) -> None:
    """The oracle inspects the tasks before each clock tick."""
    rng = Random(seed)
    cluster.apply(c.RaiseVersion(at=1, command_version=5))
    names = [f"t{number}" for number in range(6)]
    tasks = [
        a_task(name, needs=tuple(one for one in names[:at] if rng.random() < 0.3)) for at, name in enumerate(names)
    ]
    cluster.submit(a_plan(*(gated(task) if rng.random() < 0.5 else task for task in tasks)))
    waited, has_started = {True: 0, False: 0}, False
    while True:
        while cluster.db.execute("SELECT 1 FROM task WHERE late_state = 'due' AND state = 'pending'").fetchone():
            resolve(cluster)
        asking = [name for (name,) in cluster.db.execute("SELECT task FROM approval WHERE state = 'waiting'")]
        queued = [name for name, state in cluster.states().items() if state == "queued"]
        if not asking + queued:
            break
        tick = rng.randrange(1, 10_000)
        waited[has_started] += 0 if queued else tick
        cluster.now += tick
        name = rng.choice(asking + queued)
        if rng.random() < 0.05:
            cluster.apply(c.CancelRun(at=cluster.now, run_id="r1", reason="stop", owner="o"))
        elif name in asking:
            assert decide(cluster, task=name, is_approved=rng.random() < 0.8).error is None
        else:
            cluster.run_to(name, DONE if rng.random() < 0.9 else FAILED)
            has_started = True
    assert idle_time(cluster) == (None, waited[True], waited[False])


def test_idle_time_covers_a_wait_that_started_before_the_upgrade(cluster: Cluster) -> None:
    ask(cluster, a_plan(a_task("test"), gated()))
    cluster.now = 5_000
    cluster.run_to("test", DONE)
    assert idle_time(cluster) == (None, 0, 0)
    cluster.apply(c.RaiseVersion(at=7_000, command_version=5))
    cluster.now = 9_000
    decide(cluster)
    assert idle_time(cluster) == (None, 4_000, 0)
