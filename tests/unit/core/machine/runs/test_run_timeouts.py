"""`run_timeout` cancels a run that takes too long, and fails it."""

import pytest

from pistage.core import commands as c
from pistage.core.definition.planner.planning import build_plan
from pistage.master.triggers.waits import WaitTimer
from tests.support.core.definition.documents import planned
from tests.support.core.machine.cluster import DONE, FAILED
from tests.support.core.machine.local_replica import LocalReplica

TASKS = "tasks: {a: {run: x}, b: {needs: a, run: x}, clean: {needs: b, when: always, run: x}}"
EXPIRED = ("failed", "the run exceeded its run_timeout of 60 s")


def leader_with(*timeouts):
    leader = LocalReplica()
    leader.register()
    for number, timeout in enumerate(timeouts, 1):
        text = f"name: P\nimage: busybox\nrun_timeout: {timeout}\n{TASKS}"
        leader.submit(build_plan(text, actions={}.get).plan, f"r{number}")
    return leader


async def is_due_after(leader, ms):
    leader.now += ms
    return await WaitTimer(leader, leader.now_ms).advance()


async def test_a_run_expires_after_its_own_timeout_and_cleans_up():
    leader = leader_with("1m", "2m")
    assert not await is_due_after(leader, 3_600_000), "time in the queue does not count"
    for run_id in ("r1", "r2"):
        leader.run_to("a", DONE, run_id)
    assert not await is_due_after(leader, 59_000)
    assert await is_due_after(leader, 1_000)
    assert not await is_due_after(leader, 0)
    leader.run_to("clean", DONE, "r1")
    for task in ("b", "clean"):
        leader.run_to(task, DONE, "r2")
    assert (leader.run("r1"), leader.run("r2")) == (EXPIRED, ("succeeded", ""))


async def test_a_run_that_a_user_has_cancelled_does_not_expire():
    leader = leader_with("1m")
    leader.run_to("a", DONE)
    leader.apply(c.CancelRun(run_id="r1", owner="ann", reason="stop"))
    assert not await is_due_after(leader, 61_000)
    leader.run_to("clean", DONE)
    assert leader.run()[0] == "cancelled"


@pytest.mark.parametrize("result", [DONE, FAILED])
async def test_an_expired_run_fails_whatever_its_last_task_reports(result):
    leader = leader_with("1m\nretry: 0")
    for task in ("a", "b"):
        leader.run_to(task, DONE)
    assert await is_due_after(leader, 60_000)
    leader.run_to("clean", result)
    assert leader.run() == EXPIRED


async def test_a_late_command_leaves_an_expired_run_unchanged():
    leader = leader_with("1m")
    leader.run_to("a", DONE)
    assert await is_due_after(leader, 60_000)
    leader.run_to("clean", DONE)
    leader.apply(c.ResolveTasks(resolutions=(c.Resolution(run_id="r1", position=1),)))
    assert leader.run() == EXPIRED


@pytest.mark.parametrize("key", ["call", "dep"])
def test_the_timeout_of_a_called_pipeline_is_ignored_with_a_warning(key):
    made = planned(f"name: P\ntasks: {{a: {{{key}: Lib}}}}", {"Lib": "name: Lib\nimage: i\nrun_timeout: 1m\nrun: x"})
    assert made.plan.run_timeout_s is None
    assert ["'run_timeout'" in one.message for one in made.findings] == [True]
