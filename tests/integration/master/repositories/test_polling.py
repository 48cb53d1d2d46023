"""Tests of how a master polls a repository for pushes and pull requests, and starts their runs.

The leading master compares refs (branches, tags and pull requests), and creates runs for those that have moved. The
tests use a real Git server and a fake Git provider.
"""

import asyncio
import os
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest

from pistage import wire
from pistage.core import commands as c
from pistage.core import limits
from pistage.core.plans.git import GitEvent
from pistage.core.repositories.settings import ForkRule, Repository
from pistage.errors import Code, PistageError
from tests.support.chaos.cluster import until
from tests.support.git.server import a_git_server
from tests.support.git.watched import FILE, a_file, a_watched
from tests.support.master.fakes import Api, a_master
from tests.support.master.users import propose

HOSTILE = "'; rm -rf / # {{ x }} $(id)\n\nÜber \x1b[31m"


async def add(api: Api, name: str, url: str, **given: object) -> str:
    repository = Repository(url=url, **given)
    put = c.PutRepository(id=wire.new_id(), project="default", owner="cluster", name=name, repository=repository)
    return (await propose(api, put))["id"]


async def names_of_runs(api: Api) -> list[str]:
    return [run["name"] for run in (await api.call("GET", "/api/v1/runs"))[1]["items"]]


async def test_each_push_or_tag_runs_once_with_its_git_context(tmp_path: Path) -> None:
    async with a_watched(tmp_path) as watched:
        tree = watched.tree
        commit = tree.commit({".pistage/lib/part.yaml": a_file(), ".pistage/notes.txt": "x"}, HOSTILE)
        (plan,) = await watched.look()
        git = plan.git
        assert (plan.name, plan.refusal, git.event, git.branch) == ("shop/prices/CI", "", GitEvent.PUSH, "main")
        assert (git.commit, git.message, git.author, git.file) == (commit, HOSTILE, "Ada", FILE)
        assert await watched.look() == []
        tree.git("tag", "-a", "-m", "One", "v1")
        tree.git("tag", "of-a-tree", "HEAD^{tree}")
        tree.git("branch", "a")
        made = {(plan.git.ref, plan.git.commit) for plan in await watched.look()}
        assert made == {("refs/tags/v1", commit), ("refs/heads/a", commit)}
        tree.git("branch", "-D", "a")
        assert (await watched.look(), await watched.last_reason()) == ([], "it was deleted")
        tree.git("reset", "--hard", "HEAD^")
        forced = tree.commit()
        tree.git("branch", "a/b")
        assert {(plan.git.branch, plan.git.commit) for plan in await watched.look()} == {
            ("main", forced),
            ("a/b", forced),
        }


async def test_push_to_a_pull_request_branch_runs_each_file_once(tmp_path: Path) -> None:
    async with a_watched(tmp_path) as watched:
        tree, forge = watched.tree, watched.forge
        tree.git("switch", "-c", "topic")
        first = tree.commit({".pistage/review.yaml": a_file("{push: [main], pull_request: true}", "Review")})
        assert [plan.name for plan in await watched.look()] == ["shop/prices/CI"]
        assert ".pistage/review.yaml: " in await watched.last_reason()
        forge.open(7, "topic", first)
        assert [(plan.git.event, plan.git.branch) for plan in await watched.look()] == [(GitEvent.PULL_REQUEST, "")] * 2
        second = tree.commit()  # the provider's API lags behind
        made = [(plan.git.event, plan.git.commit, plan.git.pull_request.number) for plan in await watched.look()]
        assert made == [(GitEvent.PUSH, second, 7), (GitEvent.PULL_REQUEST, second, 7)]
        forge.open(7, "topic", second)
        assert await watched.look() == []

        forge.error = PistageError(Code.UNAVAILABLE, "the forge's API is down")
        tree.commit()
        with pytest.raises(PistageError, match="is down"):
            await watched.look()
        assert len(await watched.rows("SELECT id FROM run")) == 7
        forge.error = None
        assert len(await watched.look()) == 2


async def test_fork_pull_request_is_untrusted_and_does_not_block_pushes(tmp_path: Path) -> None:
    async with a_watched(tmp_path) as watched:
        tree, forge = watched.tree, watched.forge
        tree.git("switch", "--detach")
        commit = tree.commit()
        tree.git("switch", "--ignore-other-worktrees", "main")
        tree.commit(message="Another")
        forge.open(1, "main", commit, is_fork=True)
        with pytest.raises(PistageError, match="refs/pull/1/head"):
            await watched.look()
        assert await watched.rows("SELECT git_ref FROM run") == [("refs/heads/main",)]
        tree.git("update-ref", "refs/pull/1/head", commit)
        git = (await watched.look())[-1].git
        assert (git.commit, git.branch, git.is_of_fork) == (commit, "", True)
        assert await watched.rows("SELECT git_ref FROM run WHERE is_untrusted") == [("refs/pull/1",)]

        await add(watched.api, "shop/prices", forge.remote.url, forge="git", forks=ForkRule.IGNORE)
        forge.open(2, "main", commit, is_fork=True)
        assert await watched.look() == []
        assert "ignores" in await watched.last_reason()


async def test_unreadable_or_oversized_commit_gets_a_failure_status(tmp_path: Path) -> None:
    async with a_watched(tmp_path, repository_max=200_000) as watched:
        tree, start = watched.tree, watched.tree.git("rev-parse", "HEAD")

        async def is_refused(files: dict[str, str | bytes], words: str, context: str = "Pistage") -> None:
            commit = tree.commit(files)
            try:
                await watched.look()
            except PistageError as refusal:
                assert words in str(refusal)
            statuses = watched.forge.statuses
            (status,) = await until(lambda: [it for it in statuses if (it.commit, it.context) == (commit, context)], 60)
            assert status.state == "failure"
            assert words in status.description
            tree.git("reset", "--hard", start)

        await is_refused({FILE: a_file() + "  other: {imag: x}\n"}, f"{FILE}:5", "Pistage/ci")
        await is_refused({f".pistage/{n}.yml": "" for n in range(limits.COMMIT_FILES_MAX)}, "101 pipeline files")
        await is_refused({".pistage/data.yaml": "#" * limits.COMMIT_FILES_BYTES_MAX}, "data.yaml")
        (tree.directory / ".pistage/link.yaml").symlink_to("ci.yaml")
        await is_refused({}, "symbolic link", "Pistage/link")
        await is_refused({"video": os.urandom(300_000)}, "repository_max")
        tree.commit()
        assert (await watched.look())[-1].refusal == ""


async def test_branch_is_shown_as_failed_while_its_commit_is_unreadable(tmp_path: Path) -> None:
    async with a_watched(tmp_path, "on: push\nwhen: false\nimage: alpine\nrun: x") as watched:

        async def state_after(files: dict[str, str | None]) -> str:
            watched.tree.commit(files)
            with suppress(PistageError):
                await watched.look()
            return (await watched.api.call("GET", "/api/v1/repositories/shop%2Fprices"))[1]["head"]["state"]

        changes = ({}, {".pistage/data.yaml": "#" * limits.COMMIT_FILES_BYTES_MAX}, {".pistage/data.yaml": None})
        assert [await state_after(files) for files in changes] == ["succeeded", "failed", "succeeded"]


async def test_too_many_events_in_a_minute_are_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pistage.master.repositories.event_runs.time", type("Time", (), {"monotonic": lambda: 0}))
    monkeypatch.setattr(limits, "EVENTS_A_MINUTE_MAX", 2)
    async with a_watched(tmp_path) as watched:
        for name in "abc":
            watched.tree.git("tag", name)
        assert ["events in a minute" in plan.refusal for plan in await watched.look()] == [False, False, True]
        watched.tree.commit()
        assert [plan.refusal for plan in await watched.look()] == [""]


async def test_damaged_mirror_is_recreated(tmp_path: Path) -> None:
    async with a_watched(tmp_path) as watched:
        mirror = tmp_path / "master/mirrors" / watched.id
        for damage in ((mirror / "HEAD").unlink, lambda: [one.unlink() for one in mirror.rglob("*.pack")]):
            damage()
            watched.tree.commit()
            assert [plan.refusal for plan in await watched.look()] == [""]
        await propose(watched.api, c.DeleteRepository(project="default", name="shop/prices"))
        await until(lambda: not mirror.exists(), 60)


async def test_delivery_without_ref_changes_is_recorded_with_a_reason(tmp_path: Path) -> None:
    async with a_watched(tmp_path) as watched:
        watched.api.master.context.watcher.wake(watched.id, "delivery 1")
        ((cause, reason),) = await until(lambda: watched.rows("SELECT cause, reason FROM repository_event"), 60)
        assert (cause, "has changed" in reason) == ("delivery 1", True)


async def test_polling_survives_hung_servers_and_master_downtime(tmp_path: Path) -> None:
    held: list[asyncio.StreamWriter] = []
    silent = await asyncio.start_server(lambda _, writer: held.append(writer), "127.0.0.1", 0)
    async with silent, a_git_server(tmp_path / "git") as server:
        tools, prices = server.repository("tools"), server.repository("prices")
        async with a_master(tmp_path / "master") as api:
            for n in range(20):
                await add(api, f"dead{n}", f"http://127.0.0.1:{silent.sockets[0].getsockname()[1]}/{n}", poll_s=0.1)
            for name, poll_s in (("tools", 0.1), ("prices", None)):
                added = await add(api, name, f"{server.url}/{name}.git", poll_s=poll_s)
                assert await api.master.context.watcher.look_now(added) is None
            tools.commit({FILE: a_file()})
            assert await until(lambda: names_of_runs(api), 50) == ["tools/CI"]
        prices.commit({FILE: a_file()})
        async with a_master(tmp_path / "master") as api:
            names = await until(lambda: names_of_runs(api), 50, is_there=lambda names: len(names) > 1)
            assert names == ["prices/CI", "tools/CI"]
        for writer in held:
            writer.close()


async def test_ref_update_with_a_stale_fencing_token_or_commit_is_rejected(tmp_path: Path) -> None:
    async with a_watched(tmp_path) as watched:
        ((fence, before),) = await watched.rows("SELECT fence, commit_id FROM repository, head")
        move = c.HeadMove(ref="refs/heads/main", before=before, after="b" * 40)
        command = c.MoveHeads(repository_id=watched.id, fence=fence, cause="a poll", moves=(move,))
        for late in (replace(command, fence=fence - 1), replace(command, moves=(move, move))):
            with pytest.raises(PistageError, match="changed just now"):
                await propose(watched.api, late)
        assert await watched.rows("SELECT commit_id FROM head") == [(before,)]
