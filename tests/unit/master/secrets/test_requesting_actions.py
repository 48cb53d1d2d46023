"""Tests of which registered actions count as requesting a secret."""

from hashlib import sha256

import pytest

from pistage.core import commands as c
from pistage.core.plans.plan import Pin, StepSecret
from pistage.master.secrets.requesting_actions import actions_requesting
from pistage.value import replace
from tests.support.core.machine.local_replica import LocalReplica
from tests.support.core.plans import a_plan


@pytest.mark.parametrize(
    ("action", "is_exposed", "expected"),
    [("", False, {"Whole": True}), ("", True, {}), ("Called", False, {"Whole": True, "Called": False})],
)
async def test_the_pinned_action_counts_and_the_whole_file_unless_the_secret_is_exposed(
    action: str, is_exposed: bool, expected: dict[str, bool]
) -> None:
    replica = LocalReplica()
    for name, text in (("Whole", "whole"), ("Called", "old"), ("Called", "new")):
        digest = sha256(text.encode()).hexdigest()
        replica.apply(c.PutAction(project="default", owner="o", name=name, text=text, sha256=digest))
    plan = replace(a_plan(), pins=(Pin(name="Called", version=1, sha256=sha256(b"old").hexdigest()),))
    replica.apply(c.SubmitRun(run_id="r1", project="default", owner="o", plan=plan, source="whole"))
    use = StepSecret(variable="KEY", name="key", action=action, is_exposed=is_exposed)
    assert await actions_requesting(replica.state, {"run_id": "r1", "project": "default"}, use) == expected
