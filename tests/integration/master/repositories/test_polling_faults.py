"""Fault tolerance of repository polling, against a real Git server: unusual commits, failing servers, full disks and
restores neither lose a push nor run it twice.
"""

import os
import shutil
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from pistage.core import limits
from pistage.core.commands import DeleteRepository
from pistage.errors import PistageError
from pistage.master.backup.reverted_changes import describe_reverted_changes
from pistage.master.repositories.mirror import MasterMirror
from pistage.master.state.checksums import open_read_only
from pistage.wire.git import GitRemote
from tests.support.chaos.cluster import until
from tests.support.git.commit_statuses import a_checked
from tests.support.git.server import a_git_server
from tests.support.git.watched import FILE, Watched, a_file, a_watched
from tests.support.master.backup.clusters import back_up, restore
from tests.support.master.fakes import a_master
from tests.support.master.users import propose


async def test_push_before_the_first_successful_fetch_still_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with a_git_server(tmp_path / "git") as server, a_master(tmp_path / "master") as api:
        (tree := server.repository("tools")).commit({FILE: a_file()})
        with monkeypatch.context() as without_git:
            without_git.setenv("PATH", str(tmp_path))
            _, added = await api.call("PUT", "/api/v1/repositories/tools", json={"url": f"{server.url}/tools"})
            assert f"git is not installed on {os.uname().nodename}" in added["problem"]
            commit = tree.commit()
        _, added = await api.call("PUT", "/api/v1/repositories/tools", json={"url": f"{server.url}/tools"})
        assert (added["problem"], added["branch"]) == ("", "main")
        assert [run["git"]["commit"] for run in (await api.call("GET", "/api/v1/runs"))[1]["items"]] == [commit]


async def test_push_runs_once_there_is_disk_space_for_the_mirror(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with a_watched(tmp_path, disk_free_min=100_000) as watched:
        mirrors, usage = tmp_path / "master/mirrors", shutil.disk_usage(tmp_path)

        def small_disk(_: Path) -> object:
            return usage._replace(free=400_000 if not any(mirrors.glob("*/objects/pack/*")) else 150_000)

        commit = watched.tree.commit()
        with monkeypatch.context() as full:
            full.setattr(shutil, "disk_usage", small_disk)
            with pytest.raises(PistageError, match="no space for its mirror"):
                await watched.look()
            assert await watched.rows("SELECT id FROM run") == []
        assert [(plan.git.commit, plan.refusal) for plan in await watched.look()] == [(commit, "")]


async def test_credentials_echoed_by_a_server_are_masked_in_errors(tmp_path: Path) -> None:
    async def refuse(request: web.BaseRequest) -> web.Response:
        return web.Response(status=500, text=f"cannot check {request.headers['Authorization']}, or open-sesame")

    async with RawTestServer(refuse) as server:
        remote = GitRemote(url=str(server.make_url("/tools")), username="bot", password="open-sesame")
        with pytest.raises(PistageError, match=r"cannot check Basic \*\*\*, or \*\*\*"):
            await MasterMirror(tmp_path / "mirror", remote, 10**6, 0).fetch("refs/heads/main")


async def test_huge_commit_message_or_tagged_blob_does_not_prevent_the_run(tmp_path: Path) -> None:
    async with a_watched(tmp_path) as watched:
        (huge := tmp_path / "huge").write_bytes(b"x" * 9 * limits.MIB)
        watched.tree.git("commit", "-q", "--allow-empty", "-F", str(huge))
        watched.tree.git("tag", "of-a-file", watched.tree.git("hash-object", "-w", str(huge)))
        (plan,) = await watched.look()
        assert (plan.refusal, plan.git.message) == ("", "x" * limits.COMMIT_MESSAGE_CHARS_MAX)


async def test_mirror_is_recreated_if_it_has_damage_that_git_fetch_does_not_detect(tmp_path: Path) -> None:
    async with a_watched(tmp_path) as watched:
        (pack,) = (tmp_path / "master/mirrors").rglob("*.pack")
        content = bytearray(pack.read_bytes())
        content[-30] ^= 0xFF  # in the last object, which is the pipeline file
        pack.chmod(0o600)
        pack.write_bytes(content)
        commit = watched.tree.commit()
        with suppress(PistageError):
            await watched.look()
        assert [(plan.git.commit, plan.refusal) for plan in await watched.look()] == [(commit, "")]


async def test_tags_of_known_commits_need_no_fetch(tmp_path: Path) -> None:
    async with a_watched(tmp_path) as watched:
        for name in "abc":
            watched.tree.git("tag", name)
        watched.forge.remote = replace(watched.forge.remote, url=f"{watched.server.url}/prices.git")
        watcher = watched.api.master.context.watcher
        watcher.wake(watched.id, "a delivery")
        await until(lambda: watched.rows("SELECT 1 FROM run WHERE git_ref = 'refs/tags/c'"), 60)
        assert not [path for path in watched.server.requests if path == "/prices.git/git-upload-pack"]


async def test_restored_master_runs_only_pushes_made_after_the_restore(tmp_path: Path) -> None:
    async with a_watched(tmp_path) as before:
        tree, server, forge = before.tree, before.server, before.forge
        await back_up(before.api, tmp_path / "backups")
        tree.commit({".pistage/night.yaml": a_file("{tag: never}") + "schedule: '0 3 1 1 *'\n"})
        tree.git("tag", "v1")
        assert len(await before.look()) == 2
        await propose(before.api, DeleteRepository(project="default", name="shop/prices"))
        await until(lambda: not (tmp_path / "master/mirrors" / before.id).exists(), 60)
        server.requests.clear()

        restore(tmp_path / "trial", tmp_path / "backups", is_trial=True)
        async with a_master(tmp_path / "trial") as api:
            assert (await api.call("GET", "/api/v1/repositories/shop%2Fprices"))[0] == 200
            with closing(open_read_only(api.master.context.replica.reader.path)) as db:
                assert "retry the runs that you need: shop/prices" in "".join(describe_reverted_changes(db))
        assert (server.requests, (tmp_path / "trial/mirrors").exists()) == ([], False)

        restore(tmp_path / "restored", tmp_path / "backups")
        async with a_master(tmp_path / "restored") as api:
            remotes = api.master.context.remotes
            remotes.remote_of, remotes.at_forge = forge.remote_of, forge.at_forge
            after = Watched(api, server, tree, forge, before.id)
            assert len(await after.look()) == 2
            assert await after.rows("SELECT state, started_at FROM run") == [("cancelled", None)] * 2
            assert (await api.call("GET", "/api/v1/repositories/shop%2Fprices"))[1]["head"]["state"] == "cancelled"
            assert await after.rows("SELECT name FROM schedule") == [("shop/prices/night",)]
            commit = tree.commit()
            assert [plan.git.commit for plan in await after.look()] == [commit]
            (lost,), *_ = await after.rows("SELECT id FROM run ORDER BY id")
            assert (await api.call("POST", f"/api/v1/runs/{lost}/retry"))[1]["state"] == "queued"


async def test_unreadable_ref_after_a_restore_does_not_block_others(tmp_path: Path) -> None:
    async with a_watched(tmp_path) as before:
        await back_up(before.api, tmp_path / "backups")
        restore(tmp_path / "restored", tmp_path / "backups")
        before.forge.open(1, "lost", "a" * 40, is_fork=True)
        async with a_master(tmp_path / "restored") as api:
            remotes = api.master.context.remotes
            remotes.remote_of, remotes.at_forge = before.forge.remote_of, before.forge.at_forge
            after = Watched(api, before.server, before.tree, before.forge, before.id)
            for _ in range(3):
                with suppress(PistageError):
                    await after.look()
            assert "could not be read after the restore" in await after.last_reason()
            before.tree.commit()
            await after.look()
            assert await after.rows("SELECT state FROM run") == [("queued",)]


async def test_skipped_file_gets_a_commit_status_after_a_restore(tmp_path: Path) -> None:
    """A run that is missing from the backup may have left the commit status pending."""
    async with a_checked(tmp_path, a_file("{push: true, paths: [src]}")) as ci:
        before = ci.watched
        assert [await ci.push({"docs/a": version}) for version in "12"] == [["test"], []]
        assert await ci.status() == ""
        await back_up(before.api, tmp_path / "backups")
        restore(tmp_path / "restored", tmp_path / "backups")
        async with a_master(tmp_path / "restored") as api:
            remotes = api.master.context.remotes
            remotes.remote_of, remotes.at_forge = before.forge.remote_of, before.forge.at_forge
            await Watched(api, before.server, before.tree, before.forge, before.id).look()
            assert (await until(ci.status, 60)).startswith("success #1")
