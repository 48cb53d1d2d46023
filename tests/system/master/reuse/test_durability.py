"""Tests of the durability of cached task results (`reuse`) across leader changes, restores and retention.

A result either survives or is not reused: a task that reuses it must never succeed without its files. A miss means that
the task runs again. The masters are real, and so are most agents.
"""

import shutil
from datetime import datetime
from pathlib import Path

import pytest

from pistage import wire
from pistage.core.commands import ArtifactKey, ArtifactStored, Finished, RemoveArtifacts, RevokeAgent, versions
from pistage.core.features import Feature
from pistage.core.model import Result, State
from pistage.core.plans.reuse import ObservedInputs
from pistage.master.state.layout import MasterPath
from tests.support.chaos.cluster import until
from tests.support.master.backup.clusters import back_up, context_of, restore
from tests.support.master.fakes import Api, a_master, an_agent
from tests.support.master.holds import key_of
from tests.support.master.reuse import Ended, a_cluster, a_real_agent, put, results, run
from tests.support.master.three_masters import three_masters
from tests.support.master.users import propose

BUILD = "name: Build\nreuse: true\nartifacts: {bin: app}\nrun: echo built | tee app"
WHOLE = ("built\n", "built\n")


async def left_by(ended: Ended) -> tuple[str, str]:
    return await ended.get("logs"), await ended.file("main/bin/app")


async def stored_bytes(api: Api) -> int:
    return int((await api.call("GET", "/api/v1/projects"))[1]["items"][0]["used"]["stored_bytes"])


async def test_new_leader_reuses_results_of_the_old_leader(tmp_path: Path) -> None:
    async with three_masters(tmp_path) as masters, a_real_agent(masters.urls, tmp_path):
        old = await masters.leader()
        await until(
            lambda: old.call("GET", "/api/v1/cluster"),
            60,
            is_there=lambda _: all(
                one.context.replica.command_version == versions.NEWEST for one in masters.up.values()
            ),
        )
        await run(old, BUILD)
        await masters.stop(old.url)
        hit = await run(await masters.leader(other_than=old.url), BUILD)
        assert (hit.hits, await left_by(hit)) == (["main"], WHOLE)


async def test_tasks_run_as_usual_until_all_masters_are_upgraded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with a_cluster(tmp_path) as api:
        with monkeypatch.context() as patch:
            patch.setattr(type(api.master.context.replica), "command_version", versions.RESULTS_SINCE - 1)
            early = [await run(api, BUILD), await run(api, BUILD)]
        assert [(one.tasks["main"]["reuse"], await left_by(one)) for one in early] == [(None, WHOLE)] * 2
        assert (await run(api, BUILD)).miss() == "it has no earlier result"
        assert (await run(api, BUILD)).hits == ["main"]


async def test_revoking_an_agent_removes_its_results(tmp_path: Path) -> None:
    async with a_cluster(tmp_path) as api:
        await run(api, BUILD)
        [agent] = (await api.call("GET", "/api/v1/agents"))[1]["items"]
        await propose(api, RevokeAgent(agent_id="another"))
        assert await results(api) == [("main", None)]
        await propose(api, RevokeAgent(agent_id=agent["id"]))
        assert await results(api) == []


async def test_restore_discards_reusable_results_but_keeps_the_files_of_reused_tasks(tmp_path: Path) -> None:
    async with a_master(tmp_path / "master") as api, a_real_agent([api.url], tmp_path):
        await run(api, BUILD)
        hit = await run(api, BUILD)
        await back_up(api, tmp_path / "backup")
    restore(tmp_path / "restored", tmp_path / "backup")
    async with a_master(tmp_path / "restored") as api, a_real_agent([api.url], tmp_path / "new"):
        assert (hit.hits, await left_by(Ended(api, hit.shown))) == (["main"], WHOLE)
        assert [(await run(api, BUILD)).hits for _ in range(2)] == [[], ["main"]]


async def test_retention_keeps_results_that_a_newer_run_reuses(tmp_path: Path) -> None:
    async with a_cluster(tmp_path) as api:
        first, once = await run(api, BUILD), await stored_bytes(api)
        second, third = await run(api, BUILD), await run(api, BUILD)
        assert await stored_bytes(api) == once == 12
        status, said = await api.call("DELETE", first.path)
        assert (status, "Build#3 reuses one of its tasks" in str(said)) == (409, True)

        async def dropped(ended: Ended) -> bool:
            context_of(api).retention.wake()
            return (await api.run(ended.shown["id"]))["output_dropped_at"] is not None

        await put(api, "retention/Build", runs_max=1)
        await until(lambda: dropped(second), 60)
        assert (await dropped(first), await left_by(third)) == (False, WHOLE)
        await run(api, BUILD.replace("built", "other"))
        await until(lambda: dropped(first), 60)
        again = await run(api, BUILD)
        assert (again.hits, await left_by(again)) == ([], WHOLE)


async def test_a_result_whose_files_are_removed_or_lost_is_a_miss(tmp_path: Path) -> None:
    async with a_cluster(tmp_path) as api:
        first, hit = await run(api, BUILD), await run(api, BUILD)
        status, said = await api.call("DELETE", f"{hit.path}/artifacts/main/bin")
        assert (status, "Build#1" in said["detail"], "artifact rm --all-runs" in said["hint"]) == (409, True, True)
        assert (await api.call("DELETE", f"{first.path}/artifacts/main/bin"))[0] == 409
        await api.call("DELETE", f"{first.path}/artifacts/main/bin?all_runs=1")
        assert await results(api) == []
        again = await run(api, BUILD)
        assert ("its result was removed" in again.miss(), await left_by(again)) == (True, WHOLE)
        for directory in MasterPath.BLOCKS.within(tmp_path / "master").glob("??"):
            shutil.rmtree(directory)
        repaired = await run(api, BUILD)
        assert (repaired.miss().startswith("the artifacts of Build#3 are not complete"), await left_by(repaired)) == (
            True,
            WHOLE,
        )


@pytest.mark.parametrize("is_removed", [False, True])
async def test_task_whose_artifact_is_removed_while_it_runs_stores_no_reusable_result(
    tmp_path: Path, is_removed: bool
) -> None:
    async with a_master(tmp_path, lease=600) as api, an_agent(api, features=tuple(Feature)) as (agent, _):
        made = await api.submit(f"{BUILD}\nimage: alpine")
        await agent.accept(assign := await agent.receive(wire.Assign))
        await agent.report(ArtifactStored(**key_of(assign), name="bin", bundle="0" * 64, files=1, size=6))
        if is_removed:
            assert (await api.call("DELETE", f"/api/v1/runs/{made['id']}/artifacts/main/bin"))[0] == 204
        passed = Result(state=State.SUCCEEDED, exit_code=0)
        await agent.report(Finished(**key_of(assign), result=passed, observed=ObservedInputs()))
        assert (await api.ended(made["id"]))["state"] == "succeeded"
        assert await results(api) == ([] if is_removed else [("main", None)])


async def test_reusing_an_artifact_cancels_its_pending_removal(tmp_path: Path) -> None:
    async with a_cluster(tmp_path) as api:
        text = BUILD.replace("{bin: app}", "{bin: {paths: app, keep: 1h}}")
        first = await run(api, text)
        (artifact,) = (await first.get("artifacts"))["items"]
        end = round(datetime.fromisoformat(artifact["kept_until"]).timestamp() * 1000)
        hit = await run(api, text)
        key = ArtifactKey(run_id=first.shown["id"], position=0, name="bin")
        assert await propose(api, RemoveArtifacts(keys=(key,), reason="over", expired_by=end)) == {"removed": 0}
        assert (hit.hits, await left_by(hit)) == (["main"], WHOLE)
