"""Remote runs have the caches of one user, and stay away from the repository's followers and from visitors."""

import asyncio
from pathlib import Path
from typing import Any

import aiohttp

from pistage.core import commands as c
from pistage.core.notices import Receiver
from pistage.core.retention import Drop
from tests.support.git.watched import FILE
from tests.support.master.backup.clusters import back_up, restore
from tests.support.master.fake_receiver import a_receiver
from tests.support.master.fakes import Api, a_master
from tests.support.master.remote_runs import Clone, push, retry_as
from tests.support.master.repositories import a_repository
from tests.support.master.reuse import Ended, a_real_agent, a_site, run
from tests.support.master.users import a_project, a_user, propose

#: Prints who has saved the restored cache, and saves the content of the file `who` in it.
CACHING = """\
name: CI
on: push
run: mkdir -p kept; cat kept/who 2>/dev/null || true; cp who kept
cache: {paths: [kept], key: k, files: [who], fallback: true}
"""
PLAIN = "name: CI\non: push\nrun: cat who\n"


async def restored_by(clone: Clone, user: Api, who: str, **more: Any) -> str:
    clone.edit({"who": who})
    return await printed_by(await clone.run(user, **more))


async def printed_by(ended: Ended) -> str:
    assert ended.shown["state"] == "succeeded", ended.shown["reason"]
    return str(await ended.get("logs")).strip()


async def caches_of(api: Api) -> list[dict[str, Any]]:
    return list((await api.call("GET", "/api/v1/caches"))[1]["items"])


async def test_caches_serve_one_user_in_one_repository(tmp_path: Path) -> None:
    async with a_site(tmp_path, CACHING) as site:
        api = site.watched.api
        await push(site, {"who": "main"})
        await a_project(api, "lab")
        await a_repository(api, "shop/other")
        await a_repository(api, project="lab")
        ada = await a_user(api, "ada", default="editor", lab="editor")
        bob = await a_user(api, "bob", default="editor")
        clone = Clone(site, tmp_path / "clone")
        assert await restored_by(clone, ada, "ada 1") == "main"
        assert await restored_by(clone, ada, "ada 2") == "ada 1"
        assert await restored_by(clone, bob, "bob 1") == "main"
        assert await restored_by(clone, ada, "elsewhere", repository="shop/other") == ""
        assert await restored_by(clone, ada, "lab", project="lab") == ""
        assert await restored_by(clone, ada, "ada 3", fresh=True) == "ada 2"
        assert await printed_by(await push(site, {"who": "main 2"})) == "main"
        owners = {(one["stranger"] or "").partition(" (")[0] for one in await caches_of(api)}
        assert owners >= {"", "remote runs of shop/prices by ada", "remote runs of shop/prices by bob"}
        await propose(api, c.RemoveUser(name="ada"))
        assert await restored_by(clone, await a_user(api, "ada", default="editor"), "another ada") == "main 2"
        await propose(api, c.DeleteRepository(project="default", name="shop/prices"))
        assert {one["repository"] for one in await caches_of(api)} == {"shop/other"}


async def test_a_retry_by_another_user_shares_no_cache_with_either_user(tmp_path: Path) -> None:
    async with a_site(tmp_path, CACHING) as site:
        api = site.watched.api
        await push(site, {"who": "main"})
        ada, bob = [await a_user(api, name, default="editor") for name in ("ada", "bob")]
        clone = Clone(site, tmp_path / "clone")
        clone.edit({"who": "ada 1"})
        first = await clone.run(ada)
        assert await printed_by(await retry_as(ada, first)) == "ada 1"
        before = await caches_of(api)
        retried = await retry_as(bob, first)
        assert await printed_by(retried) == "main"
        assert (retried.shown["is_untrusted"], retried.shown["git"]["remote"]["user"]) == (True, "ada")
        assert [one for one in await caches_of(api) if one["run_id"] != retried.shown["id"]] == before
        assert await restored_by(clone, bob, "bob") == "main"


async def test_the_tree_is_hidden_counts_for_the_quota_and_expires_with_the_logs(tmp_path: Path) -> None:
    async with a_site(tmp_path, PLAIN) as site:
        api, rows = site.watched.api, site.watched.rows
        ada = await a_user(api, "ada", default="editor")
        clone = Clone(site, tmp_path / "clone")
        clone.edit({"who": "ada", "large": "x" * 100_000})
        first = await clone.run(ada)
        assert (await first.get("artifacts"))["items"] == []
        assert (await api.call("GET", f"{first.path}/artifacts/main/.tree"))[0] == 404
        assert 100_000 < (await rows("SELECT stored_bytes FROM untrusted_stored"))[0][0] < 200_000
        second = await retry_as(ada, first)
        await propose(api, c.DropOutput(drops=(Drop(run_id=first.shown["id"], reason="old"),)))
        status, refusal = await ada.call("POST", f"{first.path}/retry")
        assert status == 409
        assert "its uploaded working tree was deleted" in refusal["detail"]
        assert (await api.run(first.shown["id"]))["retry_obstacle"] == "tree_expired"
        third = await retry_as(ada, second)
        assert await printed_by(third) == "ada"
        for ended in (third, second, first):
            assert (await api.call("DELETE", ended.path))[0] < 300
        assert await rows("SELECT * FROM artifact") == await rows("SELECT * FROM untrusted_stored") == []


async def test_a_restored_cluster_retries_a_remote_run(tmp_path: Path) -> None:
    async with a_site(tmp_path, PLAIN) as site:
        clone = Clone(site, tmp_path / "clone")
        clone.edit({"who": "uncommitted"})
        first = await clone.run(site.watched.api)
        backup = await back_up(site.watched.api, tmp_path / "backup")
    restore(tmp_path / "restored", backup.path)
    async with (
        a_master(tmp_path / "restored", cluster_key_file=tmp_path / "key") as api,
        a_real_agent([api.url], tmp_path / "second"),
    ):
        assert await printed_by(await Ended(api, first.shown).retry()) == "uncommitted"


async def test_nothing_follows_a_remote_run(tmp_path: Path) -> None:
    text = f"{PLAIN}notify: [{{to: team, on: always}}]\n"
    async with a_receiver() as chat, a_site(tmp_path, text) as site:
        api, rows = site.watched.api, site.watched.rows
        receiver = Receiver(url=chat.url, allows_untrusted=True)
        await propose(api, c.PutReceiver(project="default", name="team", owner="cluster", receiver=receiver))
        for name in ("shop/prices/CI", "remote/shop/prices/CI"):
            await api.submit(f"name: After {len(name)}\nafter: {name}\nrun: 'true'\n")
        clone = Clone(site, tmp_path / "clone")
        clone.edit({"who": "ada"})
        remote = await clone.run(await a_user(api, "ada", default="editor"), simulated='{"event": "push"}')
        assert remote.shown["name"] == "remote/shop/prices/CI"
        assert remote.shown["git"]["remote"] == {"repository": "shop/prices", "user": "ada"}
        assert await rows("SELECT * FROM delivery") == await rows("SELECT * FROM after_due") == []
        assert site.watched.forge.statuses == []
        for query in ("branch=main", "repository=shop/prices", f"commit={remote.shown['git']['commit']}"):
            assert (await api.call("GET", f"/api/v1/runs?{query}"))[1]["items"] == []
        assert (await api.call("GET", "/api/v1/statistics"))[1]["items"] == []
        assert (await api.call("GET", "/api/v1/statistics/remote/shop/prices/CI"))[0] == 404
        await push(site, {"who": "main"})
        assert len(await rows("SELECT * FROM after_due")) == 1
        assert await rows("SELECT * FROM delivery") != []
        _, refusal = await api.call("GET", "/api/v1/runs/CI%231")
        assert [one["title"] for one in refusal["candidates"]] == ["shop/prices/CI#1"]


async def test_concurrency_groups_belong_to_one_user_and_repository(tmp_path: Path) -> None:
    text = "name: CI\non: push\nconcurrency: {group: ci, overflow: cancel-old}\nagent: absent\nrun: 'true'\n"
    async with a_site(tmp_path, text) as site:
        api = site.watched.api
        site.watched.tree.commit()
        await site.watched.look()
        ada, bob = [await a_user(api, name, default="editor") for name in ("ada", "bob")]
        clone = Clone(site, tmp_path / "clone")
        for user in (ada, bob, ada):
            assert (await clone.submit(user))[0] == 201
        states = await site.watched.rows("SELECT state FROM run ORDER BY rowid")
        assert [state for (state,) in states] == ["queued", "cancelled", "queued", "queued"]
        await propose(api, c.DeleteRepository(project="default", name="shop/prices"))
        await a_repository(api)
        assert (await clone.submit(ada))[0] == 201
        states = await site.watched.rows("SELECT state FROM run WHERE owner = 'ada' ORDER BY rowid")
        assert [state for (state,) in states] == ["cancelled", "queued", "queued"]


async def test_no_remote_run_joins_the_pipelines_of_a_repository_with_its_name(tmp_path: Path) -> None:
    async with a_site(tmp_path, PLAIN) as site:
        api = site.watched.api
        clone = Clone(site, tmp_path / "clone")
        clone.edit({"who": "ada"})
        await a_project(api, "lab")
        await a_repository(api, "remote/shop/prices", project="lab")
        earlier = await clone.run(api)
        namesake = await a_repository(api, "remote/shop/prices", url=site.watched.forge.remote.url)
        site.watched.tree.commit({"who": "main"})
        await api.master.context.watcher.look_now(namesake)
        answers = [
            await clone.submit(api),
            await api.call("POST", "/api/v1/plan", json=clone.body()),
            await api.call("POST", f"{earlier.path}/retry"),
        ]
        for status, refusal in answers:
            assert (status, "the repository remote/shop/prices" in refusal.get("detail", "")) == (409, True)
        _, listed = await api.call("GET", "/api/v1/statistics")
        assert earlier.shown["name"] in [one["name"] for one in listed["items"]]
        assert await site.watched.rows("SELECT id FROM run WHERE repository_id IS NULL") == [(earlier.shown["id"],)]
        await propose(api, c.DeleteRepository(project="default", name="remote/shop/prices"))
        assert await printed_by(await clone.run(api)) == "ada"


async def test_visitors_of_a_public_project_see_no_remote_run(tmp_path: Path) -> None:
    async with a_site(tmp_path, PLAIN) as site, aiohttp.ClientSession() as anonymous:
        api = site.watched.api
        await a_project(api, "default", is_public=True)
        ada = await a_user(api, "ada", default="editor")
        visitors = (Api(anonymous, api.url), await a_user(api, "eve"))
        clone = Clone(site, tmp_path / "clone")
        clone.edit({"who": "unpublished"})
        async with anonymous.get(f"{api.url}/api/v1/events") as feed:
            remote = await clone.run(ada)
            for visitor in visitors:
                await assert_hidden(visitor, ada, remote.shown["id"])
            assert (await api.call("DELETE", remote.path))[0] < 300
            public = await run(api, "name: Public\nrun: 'true'\n")
            async with asyncio.timeout(30):
                heard = await feed.content.readuntil(public.shown["id"].encode())
        assert remote.shown["id"].encode() not in heard


async def assert_hidden(visitor: Api, member: Api, run_id: str) -> None:
    lists = ("runs", "runs?event=local", "runs?state=succeeded", "runs?name_part=remote", "logs?grep=unpublished")
    for path in (*lists, "pipelines?name=remote/shop/prices/CI"):
        assert run_id in str((await member.call("GET", f"/api/v1/{path}"))[1]), path
        status, answer = await visitor.call("GET", f"/api/v1/{path}")
        assert (status, run_id in str(answer)) == (200, False), path
    for below in ("", "/logs", "/events", "/artifacts", "/tests", "/summaries", "/problems"):
        assert (await member.call("GET", f"/api/v1/runs/{run_id}{below}"))[0] == 200
        assert (await visitor.call("GET", f"/api/v1/runs/{run_id}{below}"))[0] == 404
    for reference in (run_id[:20], "remote%2Fshop%2Fprices%2FCI%231", "remote%2Fshop%2Fprices%2FCI", "CI%231", "CI"):
        status, refusal = await visitor.call("GET", f"/api/v1/runs/{reference}")
        assert (status, "candidates" in refusal) == (404, False), reference


async def test_templates_see_the_repository_and_its_default_branch(tmp_path: Path) -> None:
    text = "name: CI\non: push\nrun: echo $PISTAGE_GIT_REPOSITORY $PISTAGE_GIT_DEFAULT_BRANCH {{ .git.event }}\n"
    async with a_site(tmp_path, PLAIN) as site:
        clone = Clone(site, tmp_path / "clone")
        clone.edit({FILE: text})
        assert await printed_by(await clone.run(site.watched.api)) == "shop/prices main local"
        simulated = '{"event": "tag", "tag": "v1", "repository": "other", "default_branch": "mine"}'
        assert await printed_by(await clone.run(site.watched.api, simulated=simulated)) == "shop/prices main tag"
