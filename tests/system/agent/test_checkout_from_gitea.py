"""Tests of checkouts from a real Gitea: a private repository with LFS, at a commit removed by a force push."""

import asyncio
import hashlib
from pathlib import Path

import aiohttp
import pytest

from pistage.wire.git import GitRemote
from tests.support.agent.checkouts import CheckingOut
from tests.support.git.server import WorkingTree
from tests.support.gitea.server import ADMINISTRATOR, PASSWORD, a_gitea

pytestmark = [pytest.mark.git_lfs, pytest.mark.gitea]
PICTURE = b"a large picture"


async def test_private_repository_is_checked_out_with_lfs_objects(tmp_path: Path) -> None:
    name, tree = hashlib.sha256(PICTURE).hexdigest(), WorkingTree(tmp_path / "prices")
    pointer = f"version https://git-lfs.github.com/spec/v1\noid sha256:{name}\nsize {len(PICTURE)}\n"
    first = tree.commit({".gitattributes": "*.png filter=lfs -text\n"})
    commit = tree.commit({"a.png": pointer})
    async with a_gitea(tmp_path / "gitea") as gitea, aiohttp.ClientSession() as session:
        await gitea.call("POST", "/user/repos", {"name": "prices", "private": True})
        remote = GitRemote(url=f"{gitea.url}/{ADMINISTRATOR}/prices.git", username=ADMINISTRATOR, password=PASSWORD)
        headers = {"Authorization": remote.authorization}
        async with session.put(
            f"{remote.url}/info/lfs/objects/{name}/{len(PICTURE)}", data=PICTURE, headers=headers
        ) as put:
            assert put.ok, await put.text()
        push = ("-c", f"http.extraHeader=Authorization: {remote.authorization}", "push", "-qf", remote.url)
        for one in (commit, first):
            await asyncio.to_thread(tree.git, *push, f"{one}:refs/heads/main")
        check_out = CheckingOut(tmp_path, remote)
        assert (await check_out(commit, has_lfs=True)).read("a.png") == PICTURE.decode()
        (await check_out(commit, depth=0)).check(commit)
