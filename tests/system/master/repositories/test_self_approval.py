"""Test that self-approval is prevented: the user who caused a run cannot approve it, but another user can.

It runs against a real Gitea with a protected `main` branch.
"""

import asyncio
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from tests.support import nightly
from tests.support.chaos.cluster import until
from tests.support.forges.gitea import GiteaSite
from tests.support.forges.servers import a_master_of, add_repository, be_patient
from tests.support.git.server import WorkingTree
from tests.support.gitea.server import PASSWORD, Gitea, a_gitea
from tests.support.master.approvals import decide, waiting
from tests.support.master.fakes import Api
from tests.support.master.users import a_user

PATH = "shop/prices"
DEPLOY = "on: push\nimage: busybox\nrun: x\napprove: true\nsecrets: {KEY: key}\n"


@dataclass
class Developer:
    name: str
    api: Api
    gitea: Gitea
    tree: WorkingTree

    def push(self, branch: str) -> str:
        """Push a new branch with one commit on top of `main`, and return that commit."""
        url = f"{self.gitea.url}/{PATH}.git".replace("//", f"//{self.name}:{PASSWORD}@")
        self.tree.git("fetch", "-q", url, "main")
        self.tree.git("checkout", "-q", "--detach", "FETCH_HEAD")
        commit = self.tree.commit({branch: branch})
        self.tree.git("push", "-q", url, f"HEAD:refs/heads/{branch}")
        return commit

    async def open(self, branch: str) -> int:
        pull = {"head": branch, "base": "main", "title": branch}
        return int((await self.gitea.call("POST", f"/repos/{PATH}/pulls?sudo={self.name}", pull))["number"])

    async def merge(self, number: int, style: str) -> str:
        """Merge a pull request and return the new commit of `main`.

        Retries, because Gitea refuses while it checks the request.
        """
        url, login = f"{self.gitea.url}/api/v1/repos/{PATH}/pulls/{number}", f"//{self.name}:{PASSWORD}@"

        async def is_merged() -> bool:
            async with aiohttp.request("POST", f"{url}/merge".replace("//", login), json={"Do": style}) as answer:
                return answer.ok

        await until(is_merged, 120)
        return str((await self.gitea.call("GET", f"/repos/{PATH}/pulls/{number}"))["merge_commit_sha"])


async def approve(commit: str, branch: str, refused: list[Developer], other: Api) -> None:
    """Check that the `refused` users cannot approve the run, and that `other` can.

    All try as soon as the task waits, which may be before the Git provider has reported who pushed.
    """

    async def runs() -> Any:
        return (await other.call("GET", f"/api/v1/runs?commit={commit}&branch={branch}"))[1]["items"]

    [run] = await until(runs, 120)
    await waiting(other, run["id"])
    for status, said in await asyncio.gather(*(decide(one.api, run["id"]) for one in refused)):
        assert status == 403, (branch, said)
    status, said = await decide(other, run["id"])
    assert (status, said["tasks"][0]["approval"]["unknown_starter"]) == (200, ""), (branch, said)


@pytest.mark.gitea
@pytest.mark.parametrize("settings", [{}, *nightly.only({"poll_s": 1})], ids=str)
async def test_user_who_caused_a_run_cannot_approve_it(
    settings: dict[str, int], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    be_patient(monkeypatch)
    async with a_gitea(tmp_path / "gitea") as gitea, a_master_of(site := await GiteaSite.at(gitea), tmp_path) as api:
        await gitea.add_user("ada")
        await site.add_repository(PATH)
        await site.push(PATH, {".pistage/ci.yaml": DEPLOY})
        await gitea.call("POST", f"/repos/{PATH}/branch_protections", {"rule_name": "main", "enable_push": False})
        two = []
        for name in ("ada", "bob"):
            await gitea.call("PUT", f"/repos/{PATH}/collaborators/{name}", {"permission": "write"})
            tree = await asyncio.to_thread(WorkingTree, tmp_path / name)
            two.append(Developer(name, await a_user(api, name, default="runner"), gitea, tree))
        await add_repository(api, PATH, **settings)
        await api.call("PUT", "/api/v1/secrets/key", json={"value": "the deploy key", "approved_by": ["role:runner"]})

        for turn in range(nightly.seeds(2, 20)):
            one, other = two if turn % 4 < 2 else two[::-1]
            topic, side, beside = (f"{name}-{turn}" for name in ("topic", "side", "beside"))
            first, second = await asyncio.gather(
                asyncio.to_thread(one.push, topic), asyncio.to_thread(other.push, side)
            )
            await asyncio.gather(approve(first, topic, [one], other.api), approve(second, side, [other], one.api))
            number, style = await one.open(topic), ("merge", "squash", "rebase")[turn % 3]
            merger, pusher = (one, other) if turn % 2 else (other, one)
            merged, pushed = await asyncio.gather(merger.merge(number, style), asyncio.to_thread(pusher.push, beside))
            await asyncio.gather(
                approve(merged, "main", [merger], pusher.api),
                approve(pushed, beside, [pusher], merger.api),
            )
