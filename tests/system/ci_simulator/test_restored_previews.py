"""Tests a pull request that is closed between a backup and its restore, on the CI simulator's leader."""

from pathlib import Path

import pytest

from pistage import wire
from pistage.core import commands as c
from pistage.core.access import Role
from pistage.core.plans.git import BRANCHES, PullRequest
from pistage.git import program
from tests.support.ci_simulator.developers import MAIN
from tests.support.ci_simulator.generated.models import GeneratedContents, GeneratedPipeline, GeneratedTask
from tests.support.ci_simulator.generated.previewing_world import PreviewingWorld

RETIREMENTS = "SELECT state FROM deployment WHERE is_retirement ORDER BY id"


async def test_after_a_restore_a_retirement_needs_a_retry_and_an_admin(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(program._ENVIRONMENT, "GIT_ALLOW_PROTOCOL", "file")
    world = PreviewingWorld(0, tmp_path)
    await world.play(0)
    forge, leader = world.forge, world.leader
    tasks = tuple(GeneratedTask(key, reads=(), has_paths=False, preview=key) for key in ("deploys", "retires"))
    parts = forge.commits[forge.refs[MAIN]].contents.parts
    commit = forge.commit(GeneratedContents(parts, (GeneratedPipeline("ci", tasks, push="main"),)))
    for ref in (MAIN, f"{BRANCHES}fix"):
        forge.set_ref(ref, commit)
    forge.pulls[1] = PullRequest(number=1, branch="fix", base="main", is_fork=False)
    await world.come_to_rest()
    world.back_up()
    del forge.pulls[1]
    world.restore()

    await world.look()
    [(run_id, state)] = leader.rows("SELECT id, state FROM run WHERE git_event = 'pull_request_closed'")
    assert state == "cancelled"
    retry = wire.new_id()
    assert leader.apply(c.RetryRun(run_id=retry, retry_of=run_id, owner="ada")).error is None
    await leader.resolve()
    await leader.decide_deployments()
    assert leader.rows(RETIREMENTS)[-1][0] == "confirming"
    about = {"run_id": retry, "task": "retires", "owner": "cluster", "role_max": Role.ADMIN}
    assert leader.apply(c.DecideApproval(**about, is_approved=True)).error is None
    await world.come_to_rest()
    assert leader.rows(RETIREMENTS)[-1][0] == "succeeded"
