"""Tests of `reuse_merged` against a real Gitea: the default branch accepts the verdicts of merged commits only."""

import asyncio
import subprocess
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from tests.support import nightly
from tests.support.chaos.cluster import until
from tests.support.forges.gitea import GiteaSite
from tests.support.forges.servers import a_master_of, add_repository, be_patient
from tests.support.gitea.server import PASSWORD, a_gitea
from tests.support.master.fakes import Api
from tests.support.master.reuse import Ended, a_real_agent

PATH = "shop/prices"
CI = """\
on: {push: true, pull_request: true}
tasks:
  test: {reuse: {paths: [src]}, run: 'true'}
  build: {reuse: {paths: [src]}, artifacts: {out: src}, run: 'true'}
"""


@dataclass
class Scene:
    site: GiteaSite
    api: Api

    async def ended(self, commit: str, branch: str) -> Ended:
        async def runs() -> Any:
            return (await self.api.call("GET", f"/api/v1/runs?commit={commit}&branch={branch}"))[1]["items"]

        return Ended(self.api, await self.api.ended((await until(runs, 120))[0]["id"]))

    async def push(self, branch: str, name: str) -> Ended:
        return await self.ended(await self.site.push(PATH, {name: name}, branch), branch)

    async def open(self, branch: str, base: str = "main") -> str:
        """Open a pull request, and return its path in the API."""
        pull = await self.site.gitea.call(
            "POST", f"/repos/{PATH}/pulls", {"head": branch, "base": base, "title": branch}
        )
        return f"/repos/{PATH}/pulls/{pull['number']}"

    async def merge(self, branch: str, style: str, *, base: str = "main", deletes_branch: bool = True) -> Ended:
        gitea, path = self.site.gitea, await self.open(branch, base)
        login = {"Authorization": aiohttp.encode_basic_auth("bot", PASSWORD)}

        async def is_merged() -> bool:  # Gitea refuses while it checks for conflicts
            body = {"Do": style, "delete_branch_after_merge": deletes_branch}
            async with aiohttp.request("POST", f"{gitea.url}/api/v1{path}/merge", json=body, headers=login) as answer:
                return answer.ok

        await until(is_merged, 120)
        return await self.ended((await gitea.call("GET", path))["merge_commit_sha"], base)


@pytest.fixture
async def scene(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Scene]:
    be_patient(monkeypatch)
    async with a_gitea(tmp_path / "gitea") as gitea:
        site = await GiteaSite.at(gitea)
        await site.add_repository(PATH)
        await site.push(PATH, {".pistage/ci.yaml": CI, "src/first": ""})
        async with a_master_of(site, tmp_path) as api, a_real_agent([api.url], tmp_path):
            await add_repository(api, PATH, reuse_merged=True)
            yield Scene(site, api)


@pytest.mark.gitea
@pytest.mark.timeout(900)
async def test_main_accepts_the_verdicts_of_merged_commits_only(scene: Scene) -> None:
    for style in ("squash", "merge", "rebase") if nightly.IS_NIGHTLY else ("squash",):
        await scene.push(style, f"src/{style}")
        await scene.site.push(PATH, {f"docs/{style}": ""})  # so that a rebase makes a new commit
        assert (await scene.merge(style, style)).hits == ["test"], style
    assert (await scene.push("later", "docs/later")).hits == ["build", "test"]

    await scene.push("kept", "src/kept")
    assert (await scene.merge("kept", "squash", deletes_branch=False)).hits == ["test"]
    await scene.push("kept", "src/after-the-merge")
    assert "not proven to be merged" in (await scene.push("main", "src/after-the-merge")).miss("test")

    await scene.push("off", "src/off")
    await add_repository(scene.api, PATH, reuse_merged=False)
    assert (await scene.merge("off", "squash")).hits == []
    assert "reuse_merged" in str((await scene.api.call("GET", "/api/v1/audit"))[1])


@pytest.mark.gitea
@pytest.mark.nightly("tests/system/access_simulator/test_reuse_seeds.py")
@pytest.mark.timeout(900)
async def test_main_refuses_the_verdicts_of_commits_that_it_did_not_merge(scene: Scene, tmp_path: Path) -> None:
    gitea, clone = scene.site.gitea, tmp_path / "clone"
    clone.mkdir()
    await scene.push("forced", "src/forced")
    url = f"{gitea.url.replace('//', f'//bot:{PASSWORD}@')}/{PATH}.git"
    for words in (["clone", "--bare", url, "."], ["push", "--force", url, "main:forced"]):
        await asyncio.to_thread(subprocess.run, ["git", *words], cwd=clone, check=True, capture_output=True)
    await scene.push("forced", "docs/forced")
    await scene.merge("forced", "squash")
    assert "not proven to be merged" in (await scene.push("main", "src/forced")).miss("test")

    await scene.push("closed", "src/closed")
    await gitea.call("PATCH", await scene.open("closed"), {"state": "closed"})
    assert "not proven to be merged" in (await scene.push("main", "src/closed")).miss("test")

    await scene.push("release", "docs/release")
    await scene.push("backport", "src/backport")
    await scene.merge("backport", "merge", base="release")
    assert "not proven to be merged" in (await scene.push("main", "src/backport")).miss("test")
