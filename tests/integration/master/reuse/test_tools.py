"""Which cached `tools` a run gets, and how they decide about `reuse`. The master is real, and the agent a fake."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from pistage import wire
from pistage.core import commands as c
from pistage.core.features import Feature
from pistage.core.plans.reuse import ObservedInputs
from pistage.core.plans.tools import TOOLS_KEY, TOOLS_LAYOUT
from pistage.wire.stored_files import CacheRequest, FoundCache, pack_fields, unpack_fields
from tests.support.git.watched import a_watched
from tests.support.master.approvals import decide
from tests.support.master.fakes import Api, FakeAgent, a_master, an_agent
from tests.support.master.repositories import a_pull_request, a_push, a_repository, a_run_of
from tests.support.master.reuse import forge_of, run

CI = "name: CI\nimage: debian\ntools: {node: 22}\nrun: x\n"
HASH = f"{TOOLS_LAYOUT}1:"


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Api]:
    async with a_master(tmp_path / "master") as api:
        yield api


async def tools_of_next_task(
    api: Api, agent: FakeAgent, newest: str, *, overwrites: bool = False, files_hash: str = HASH
) -> str:
    """Complete a task, which installs the version `newest` after a miss. Return the version that it has used."""
    await agent.accept(assign := await agent.receive(wire.Assign))
    about = {"attempt_id": assign.attempt_id, "fence": assign.fence, "key": TOOLS_KEY, "files_hash": files_hash}
    async with api.session.post(f"{api.url}/agent/v1/caches/find", data=pack_fields(CacheRequest(**about))) as answer:
        found = unpack_fields(FoundCache, await answer.read()).bundle if answer.ok else ""
    installed = newest.ljust(32).encode().hex()
    if overwrites or not found:
        await agent.report(c.CacheStored(**about, at=1, bundle=installed, files=1, size=1))
    await agent.finish(assign, observed=ObservedInputs(images={files_hash: found or installed}))
    return bytes.fromhex(found or installed).decode().strip()


async def test_fork_cannot_change_the_tools_of_main(api: Api) -> None:
    await a_repository(api)
    async with an_agent(api, features=tuple(Feature)) as (agent, _):
        for git, newest, expected in (
            (a_pull_request(1, branch="main", is_fork=True), "early fork", "early fork"),
            (a_push(), "main", "main"),
            (a_pull_request(2, branch="main", is_fork=True), "late fork", "main"),
            (a_push(commit="c" * 40), "newer", "main"),
        ):
            run_id = await a_run_of(api, git, CI)
            if git.is_of_fork:
                await decide(api, run_id, "approval")
            assert await tools_of_next_task(api, agent, newest, overwrites=git.is_of_fork) == expected


async def test_result_is_reused_until_a_trusted_fresh_run_renews_its_tools(api: Api) -> None:
    reusing = "name: CI\ntasks: {main: {image: debian, tools: {node: 22}, reuse: true, run: x}}"

    async def execute(text: str, newest: str, **options: bool) -> str:
        async with an_agent(api, features=tuple(Feature)) as (agent, _):
            return (await asyncio.gather(run(api, text, **options), tools_of_next_task(api, agent, newest)))[1]

    assert await execute(reusing, "22.1") == "22.1"
    assert await execute(CI, "22.2") == "22.1"
    assert await execute(CI, "22.2", fresh=True, untrusted=True) == "22.2"
    assert (await run(api, reusing)).hits == ["main"]
    assert await execute(CI, "22.3", fresh=True) == "22.3"
    async with an_agent(api, features=tuple(Feature)) as (agent, _):
        ended, used = await asyncio.gather(run(api, reusing), tools_of_next_task(api, agent, "22.4"))
    assert (ended.miss(), used) == ("the tools of CI#1 were renewed, or are not cached", "22.3")
    assert (await run(api, reusing)).hits == ["main"]


async def test_result_with_the_tools_of_0_6_is_not_reused(api: Api) -> None:
    reusing = "name: CI\ntasks: {main: {image: debian, tools: {pnpm: 10}, reuse: true, run: x}}"
    for files_hash in (f"{TOOLS_KEY}-1:", HASH):
        async with an_agent(api, features=tuple(Feature)) as (agent, _):
            ended, _ = await asyncio.gather(
                run(api, reusing), tools_of_next_task(api, agent, "10.1", files_hash=files_hash)
            )
    assert ended.miss() == "the tools of CI#1 were renewed, or are not cached"
    assert (await run(api, reusing)).hits == ["main"]


async def test_fresh_manual_run_renews_the_tools_of_the_next_push(tmp_path: Path) -> None:
    async with (
        a_watched(tmp_path, f"{CI}on: {{push: true, manual: true}}\n") as watched,
        an_agent(api := watched.api, features=tuple(Feature)) as (agent, _),
    ):
        api.master.context.remotes.load_forge = forge_of(watched)
        ((name,),) = await watched.rows("SELECT name FROM repository")
        used = []
        for newest, start in enumerate(("push", "manual", "push", "fresh", "push")):
            if start == "push":
                watched.tree.commit()
                await watched.look()
            else:
                body = {"pipeline": "CI", "fresh": start == "fresh"}
                status, said = await api.call(
                    "POST", f"/api/v1/repositories/{name.replace('/', '%2F')}/runs", json=body
                )
                assert status == 201, said
            used.append(await tools_of_next_task(api, agent, str(newest)))
    assert used == ["0", "0", "0", "3", "4"]
