"""Tests that a run's trust follows the stored record of who pushed its commit."""

import asyncio
from pathlib import Path

import pytest

from pistage.core import commands as c
from pistage.core import limits
from pistage.core.repositories.pushes import ForgeAccount, Push
from pistage.core.repositories.settings import Repository
from tests.support.git.watched import FILE, Watched, a_file, a_watched
from tests.support.master.users import propose


async def distrust_intern(ci: Watched) -> None:
    settings = Repository(url=ci.forge.remote.url, forge="git", path="shop/prices", untrusted_authors=("intern",))
    await propose(
        ci.api, c.PutRepository(id="", project="default", owner="cluster", name=settings.path, repository=settings)
    )
    await ci.look()


def pushed(commit: str, login: str, branch: str = "topic") -> Push:
    return Push(ref=f"refs/heads/{branch}", before="", after=commit, account=ForgeAccount(login=login))


@pytest.mark.parametrize("is_forgotten", [False, True])
@pytest.mark.parametrize("login", ["ada", "intern"])
async def test_pull_request_that_is_opened_later_has_the_trust_of_its_pusher(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, login: str, is_forgotten: bool
) -> None:
    async with a_watched(tmp_path) as ci:
        await distrust_intern(ci)
        ci.tree.git("switch", "-c", "topic")
        commit = ci.tree.commit({FILE: a_file("pull_request")})
        await propose(ci.api, c.NotePushes(repository_id=ci.id, pushes=(pushed(commit, login),)))
        assert await ci.look() == []
        if is_forgotten:
            monkeypatch.setattr(limits, "REPOSITORY_PUSHES_KEPT", 0)
            await asyncio.sleep(1)
            await propose(ci.api, c.NotePushes(repository_id=ci.id, pushes=(pushed(commit, "bob", "other"),)))
            assert await ci.rows("SELECT ref FROM push") == [("refs/heads/other",)]
        ci.forge.open(1, "topic", commit)
        [plan] = await ci.look()
        assert (plan.git.sender, plan.git.is_untrusted) == (login, login == "intern")


@pytest.mark.parametrize("is_reported", [False, True])
async def test_only_the_ref_of_an_unknown_pusher_waits(tmp_path: Path, is_reported: bool) -> None:
    async with a_watched(tmp_path) as ci:
        await distrust_intern(ci)
        ci.tree.git("switch", "-c", "topic")
        commit = ci.tree.commit({"a": "1"})
        ci.tree.git("switch", "--ignore-other-worktrees", "main")
        ci.tree.commit({"b": "1"})
        assert [plan.git.branch for plan in await ci.look()] == ["main"]
        if is_reported:
            ci.forge.pushes.append(pushed(commit, "ada"))
        else:
            await asyncio.sleep(limits.PUSHER_WAIT_MS / 1000)
        assert [plan.git.is_untrusted for plan in await ci.look()] == [not is_reported]
