"""Tests of the protection against cache poisoning, with a fake agent.

A build cache must not carry files from unreviewed code to code with more privileges. Code is unreviewed if it is an
action (a reusable pipeline) that no admin has accepted, or a task that no user has approved.
"""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from pistage.core.features import Feature
from tests.support.master.approvals import decide, waiting
from tests.support.master.fakes import Api, FakeAgent, a_master, an_agent
from tests.support.master.files.caches import swap_cache
from tests.support.master.users import a_user

STEP = "{run: x, cache: {paths: [tools], key: k}}"
PLAIN = f"name: CI\nimage: busybox\nuses:\n  main: {{steps: [{STEP}]}}\n"
GATED = f"name: CI\nimage: busybox\nuses:\n  main: {{approve: {{self: true}}, steps: [{STEP}]}}\n"


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Api]:
    async with a_master(tmp_path) as api:
        yield api


@pytest.fixture
async def agent(api: Api) -> AsyncIterator[FakeAgent]:
    async with an_agent(api, features=tuple(Feature)) as (agent, _):
        yield agent


async def test_unaccepted_action_uses_a_separate_cache(api: Api, agent: FakeAgent) -> None:
    eve, names = await a_user(api, "eve", default="editor"), {}
    await eve.call("PUT", "/api/v1/actions/Lint", data=f"name: Lint\nuses: {{main: [{STEP}]}}\n".encode())
    with_lint = "name: CI\nimage: busybox\nuses: {main: [{dep: Lint}]}\n"
    found = []
    for text, name in ((PLAIN, "own"), (with_lint, "of eve"), (PLAIN, "own"), (with_lint, "of eve")):
        await api.submit(text)
        found.append(await swap_cache(api, agent, name, names))
    assert found == [None, None, "own", "of eve"]


async def test_approved_task_shares_caches_only_with_the_same_approver(api: Api, agent: FakeAgent) -> None:
    eve, bob = await a_user(api, "eve", default="editor"), await a_user(api, "bob", default="runner")
    names, found = {}, []
    for approver, name in ((bob, "approved"), (None, "unapproved"), (eve, "self-approved"), (bob, "approved")):
        run_id = (await eve.submit(GATED if approver else PLAIN))["id"]
        if approver:
            await waiting(approver, run_id)
            assert (await decide(approver, run_id))[0] == 200
        found.append(await swap_cache(api, agent, name, names))
    assert found == [None, None, None, "approved"]
    _, listed = await api.call("GET", "/api/v1/caches")
    assert sorted(one["is_apart"] for one in listed["items"]) == [False, True, True]


async def test_tasks_before_an_approval_share_no_cache_with_other_pipeline_files(api: Api, agent: FakeAgent) -> None:
    shipping = PLAIN + "  deploy: {needs: main, approve: true, run: x}\n"
    names, found = {}, []
    for text, name in ((shipping, "own"), (PLAIN, "foreign"), (shipping, "own")):
        await api.submit(text)
        found.append(await swap_cache(api, agent, name, names))
    assert found == [None, None, "own"]
