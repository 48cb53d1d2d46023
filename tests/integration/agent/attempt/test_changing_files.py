"""Tests of an agent that stores artifacts from files that are still being written.

A checkpoint is an artifact that is saved while the task runs. The lease is how long the agent may keep running a task
without contact with the masters.
"""

import pytest

from pistage.core.commands import ArtifactStored
from pistage.core.model import State
from pistage.core.plans.artifacts_and_caches import Artifact
from tests.support.agent.fake_master import FakeMaster, script, task
from tests.support.agent.fixtures import StartAgent

pytestmark = pytest.mark.real_clock("the agent runs steps as real processes")

TEXT = """
trap 'echo last >>steps; exit' TERM
echo first >steps; while :; do sleep 0.1; done
"""


async def test_no_checkpoint_is_stored_after_the_lease_expires(master: FakeMaster, start_agent: StartAgent) -> None:
    master.lease_s = 2.0
    await start_agent("host")
    kept = Artifact(name="state", paths=("steps",), every_s=0.2, is_resumed=True)
    assign = await master.assign(task(script(TEXT), artifacts=(kept,), shares_workspace=True))
    await master.until(lambda: master.heard(ArtifactStored))
    master.has_no_quorum = True
    await master.until(lambda: master.end_of(assign) is not None or len(master.hellos) > 1)
    master.has_no_quorum = False
    end = await master.finished(assign)
    assert end.result.state is State.LOST
    assert "no master answered" in end.result.reason
    bundle = master.artifacts_of(assign.attempt_id)["state"].bundle
    assert master.files.contents(bundle) == {"steps": b"first\n"}


async def test_constantly_changing_file_is_named_in_the_failure(master: FakeMaster, start_agent: StartAgent) -> None:
    await start_agent("host")
    text = "head -c 9000000 /dev/zero >a; (while :; do echo more >>busy; done) & until [ -e busy ]; do sleep 0.01; done"
    work = task(script(text), artifacts=(Artifact(name="all", paths=(".",)),), shares_workspace=True)
    end = await master.run(work)
    assert end.result.state is State.FAILED
    assert end.result.reason == "artifact all: busy changed while it was read"
    assert not master.artifacts_of(end.attempt_id)
