"""An artifact with `touch: false` during an upgrade, and after a restore."""

import shutil
from pathlib import Path

import pytest

from pistage import wire
from pistage.core import commands as c
from pistage.core.features import Feature
from pistage.master.consensus.replica import Replica
from pistage.master.files.bundle_reader import BundleReader
from pistage.value import replace
from tests.support.chaos.cluster import until
from tests.support.master.backup.clusters import back_up, context_of, restore
from tests.support.master.fakes import a_master, an_agent
from tests.support.master.files.bundles import block_of, put, store_bundle

PIPELINE = """
name: Install
image: busybox
tasks:
  install: {artifacts: {modules: {paths: m, touch: false}}, run: x}
"""


async def test_an_older_agent_does_not_get_the_task(tmp_path: Path) -> None:
    older = tuple(set(Feature) - {Feature.KEPT_TIMES})
    async with a_master(tmp_path) as api, an_agent(api, features=older):
        run_id = (await api.submit(PIPELINE))["id"]
        run = await until(lambda: api.run(run_id), 60, is_there=lambda one: one["tasks"][0]["waiting"])
        assert "lacks the key touch: upgrade it" in run["tasks"][0]["waiting"]


async def test_the_key_needs_every_master_upgraded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with a_master(tmp_path) as api:
        monkeypatch.setattr(Replica, "command_version", 6)
        await api.submit(PIPELINE.replace("touch: false", "touch: true"))
        status, problem = await api.call("POST", "/api/v1/runs", data=PIPELINE.encode())
        assert (status, "upgrade the others first" in str(problem)) == (503, True)


async def test_a_restored_artifact_keeps_the_key_and_its_outer_links(tmp_path: Path) -> None:
    async with a_master(tmp_path / "old") as api:
        async with an_agent(api, features=tuple(Feature)) as (agent, _):
            await api.submit(PIPELINE)
            await agent.accept(assign := await agent.receive(wire.Assign))
            _, root = await store_bundle(api, {"dep": b"1"}, outer_links={"python": "/usr/bin/python"})
            await put(api, packed := (root := replace(root, keeps_times=True)).pack())
            about = {"at": wire.now_ms(), "attempt_id": assign.attempt_id, "fence": assign.fence}
            await agent.report(c.ArtifactStored(**about, name="modules", bundle=block_of(packed).name, files=1, size=1))
            await agent.finish(assign)
        await back_up(api, tmp_path / "backups")
    shutil.rmtree(tmp_path / "old")
    assert restore(tmp_path / "new", tmp_path / "backups").unreadable == []
    async with a_master(tmp_path / "new") as api:
        assert await BundleReader(context_of(api).files.blocks).root(block_of(packed).name) == root
