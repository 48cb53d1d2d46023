"""Conditions read the exit code of a dependency."""

import pytest

from pistage.core.plans.plan import FailureClass
from pistage.errors import PistageError
from pistage.master.planning.runtime_expressions import RuntimeExpressionResolver
from pistage.value import replace
from tests.support.core.definition.documents import plan_of
from tests.support.core.machine.cluster import DONE, FAILED
from tests.support.core.machine.local_replica import LocalReplica

BRANCHES = """
name: P
image: busybox
tasks:
  other: {run: x}
  a: {run: x, may_fail: true}
  zero: {needs: [a, other], run: x, when: .needs.a.exit_code == 0}
  three: {needs: [a, other], run: x, when: .needs.a.exit_code == 3}
  without: {needs: [a, other], run: x, when: .needs.a.exit_code == none}
"""


@pytest.mark.parametrize(
    ("results", "branch"),
    [
        ([DONE], "zero"),
        ([replace(FAILED, exit_code=3), DONE], "zero"),
        ([replace(FAILED, exit_code=2), replace(FAILED, exit_code=3)], "three"),
        ([replace(FAILED, exit_code=0)] * 2, "without"),  # such as a missing artifact
        ([replace(FAILED, exit_code=3, failure=FailureClass.TIMEOUT)], "without"),
    ],
)
async def test_the_last_attempt_chooses_the_branch(results, branch):
    leader = LocalReplica()
    leader.register()
    leader.submit(plan_of(BRANCHES))
    for result in results:
        leader.run_to("a", result)
        leader.now += 60_000
    leader.run_to("other", DONE)
    await RuntimeExpressionResolver(leader)._resolve_due()
    states = dict(map(tuple, leader.db.execute("SELECT name, state FROM task WHERE position > 1")))
    assert states == dict.fromkeys(("zero", "three", "without"), "skipped") | {branch: "queued"}


@pytest.mark.parametrize("task", ["run: x, matrix: {n: [1, 2]}", "call: Lib"])
def test_a_matrix_or_a_call_has_no_exit_code(task):
    actions = {"Lib": "name: Lib\nimage: busybox\nrun: x"}
    with pytest.raises(PistageError, match="has no exit code"):
        plan_of(BRANCHES.replace("run: x, may_fail: true", task), actions)
