"""Tests of deployments to environments such as production, against a real Git server.

Deployments to one environment run one at a time, and only a rollback can deploy an older commit. An environment's rule
lists the repositories, branches and tags that may deploy to it.
"""

import asyncio
import shlex
import shutil
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from pistage import wire
from pistage.background import running
from pistage.cli import run_follower
from pistage.client import Client
from pistage.core import limits
from pistage.core.commands import DeleteRepository
from pistage.core.features import Feature
from pistage.core.reason_sentences import sentence_of
from pistage.core.repositories.pushes import ForgeAccount, Push
from pistage.errors import Code, PistageError
from pistage.master.repositories import deployer
from pistage.master.repositories.mirror import MasterMirror
from pistage.master.web import http
from pistage.wire.git import GitRemote
from tests.support.chaos.cluster import until
from tests.support.git.watched import Watched, a_watched
from tests.support.master.fakes import HELLO_YAML, TOKEN, FakeAgent, a_master, an_agent
from tests.support.master.repositories import NOWHERE
from tests.support.master.users import propose

HEAD = "on: {push: true, tag: true}\nimage: alpine\ntasks:\n"
GATED = HEAD + "  ship: {deploys: production, approve: true, run: ./deploy}\n"


@dataclass
class Shop:
    watched: Watched
    agent: FakeAgent
    client: Client

    async def push(self, *files: str) -> str:
        tree = self.watched.tree
        ref, before = tree.git("symbolic-ref", "HEAD"), tree.git("rev-parse", "HEAD")
        tree.commit({name: wire.new_id() for name in files or ("version",)}, "Change it")
        push = Push(ref=ref, before=before, after=tree.git("rev-parse", "HEAD"), account=ForgeAccount(login="bob"))
        # Otherwise an approval would wait for the Git provider to report the pusher.
        self.watched.forge.pushes.append(push)
        await self.watched.look()
        return push.after

    async def reaches(self, number: int, state: str) -> str:
        """Wait until the deployment of run `number` is in `state`, and return the reason of its task."""
        sql = f"""SELECT deployment.state, task.reason FROM deployment JOIN task USING (run_id, position)
                  WHERE number = {number} AND NOT is_stale"""
        rows = await until(lambda: self.watched.rows(sql), 60, is_there=lambda rows: rows and rows[0][0] == state)
        return sentence_of(rows[0][1])

    async def approve(self, number: int) -> None:
        await self.reaches(number, "asking")
        await self.client.approve_task(f"shop/prices/ci#{number}", "ship")

    async def finish(self, number: int) -> None:
        await self.agent.accept(assign := await self.agent.receive(wire.Assign))
        await self.agent.finish(assign)
        await self.agent.send(wire.AgentHeartbeat(number=0))
        await self.reaches(number, "succeeded")

    async def deploy(self, number: int) -> None:
        await self.approve(number)
        await self.finish(number)

    async def current(self) -> Any:
        return (await self.client.fetch_environment("production"))["current"]


@asynccontextmanager
async def a_shop(directory: Path, text: str = GATED) -> AsyncIterator[Shop]:
    async with (
        a_watched(directory, text) as watched,
        an_agent(watched.api, features=tuple(Feature)) as (agent, _),
        Client([watched.api.master.url], TOKEN) as client,
    ):
        yield Shop(watched, agent, client)


async def test_older_commit_is_superseded_unless_it_is_a_rollback(
    tmp_path: Path,
) -> None:
    async with a_shop(tmp_path) as shop:
        tree, client = shop.watched.tree, shop.client
        first = await shop.push()
        await shop.deploy(1)
        second, third = await shop.push(), await shop.push()
        await shop.reaches(3, "asking")
        changes = await client.fetch_changes("shop/prices/ci#3", "ship")
        assert [(one["commit"], one["subject"]) for one in changes["commits"]] == [
            (third, "Change it"),
            (second, "Change it"),
        ]
        assert [one["environment"] for one in (await client.fetch_approvals())["items"]] == ["production"] * 2
        await shop.deploy(3)
        assert f"by shop/prices/ci#3 (commit {third[:7]})" in await shop.reaches(2, "superseded")
        assert (await client.fetch_approvals())["items"] == []
        await client.retry_run("shop/prices/ci#1")
        await shop.reaches(4, "superseded")
        tree.git("tag", "v1", second)
        await shop.watched.look()
        await shop.reaches(5, "superseded")
        shutil.rmtree(tmp_path / "master/mirrors")  # as on a new leader
        tree.git("reset", "--hard", second)
        await shop.watched.look()
        await shop.reaches(6, "superseded")

        made = await client.roll_back("production", request_key="once")
        assert (await client.roll_back("production", request_key="once"))["id"] == made["id"]
        with pytest.raises(PistageError, match="ci#7 is already rolling back"):
            await client.roll_back("production")
        taken_back = await client.fetch_changes(made["id"], "ship")
        assert [one["commit"] for one in taken_back["commits"]] == [third, second]
        await shop.deploy(7)
        current = await shop.current()
        assert (current["commit"], current["is_rollback"], current["approved_by"]) == (first, True, "cluster")
        with pytest.raises(PistageError, match="no earlier successful deployment"):
            await client.roll_back("production")
        rows = await shop.watched.rows("SELECT target FROM audit WHERE action = 'environments.rollback'")
        assert rows == [("production",)]


async def test_deployment_waits_while_the_history_is_unreadable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(deployer, "_RETRY_S", 0.1)
    async with a_shop(tmp_path) as shop:
        await shop.push()
        await shop.deploy(1)
        await shop.push()
        await shop.reaches(2, "asking")
        remote, shop.watched.forge.remote = shop.watched.forge.remote, GitRemote(url=NOWHERE)
        shutil.rmtree(tmp_path / "master/mirrors")
        await shop.approve(2)
        why = await until(
            lambda: shop.client.fetch_why("shop/prices/ci#2"),
            60,
            is_there=lambda why: "history of its repository" in why["tasks"][0]["reason"],
        )
        assert why["tasks"][0]["state"] == "pending"
        shop.watched.forge.remote = remote
        await shop.finish(2)


async def test_deployment_needs_confirmation_if_the_deployed_commit_is_gone(tmp_path: Path) -> None:
    async with a_shop(tmp_path) as shop:
        tree, lost = shop.watched.tree, await shop.push()
        await shop.deploy(1)
        tree.git("reset", "--hard", "HEAD~")
        await shop.push()
        await shop.reaches(2, "asking")
        tree.git("update-ref", "-d", "ORIG_HEAD")
        tree.git("reflog", "expire", "--expire=now", "--all")
        tree.git("gc", "--prune=now")
        shutil.rmtree(tmp_path / "master/mirrors")
        await shop.approve(2)
        await shop.reaches(2, "confirming")
        [asked] = (await shop.client.fetch_approvals())["items"]
        assert f"the Git server no longer has the commit {lost[:7]}. Approve only if" in asked["message"]
        await shop.client.approve_task("shop/prices/ci#2", "ship")
        await shop.deploy(2)
        await shop.push()
        await shop.deploy(3)


async def test_commit_older_than_the_stored_history_needs_confirmation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with a_shop(tmp_path) as shop:
        tree, first = shop.watched.tree, await shop.push()
        await shop.push()
        await shop.deploy(2)
        tree.git("reset", "--hard", "HEAD~2")
        await shop.push()
        await shop.deploy(3)
        monkeypatch.setattr(limits, "DEPLOYMENTS_KEPT", 1)
        tree.git("reset", "--hard", first)
        await shop.watched.look()
        await shop.reaches(4, "confirming")
        [waiting] = (await shop.watched.api.call("GET", "/api/v1/runs?waiting=true"))[1]["items"]
        assert (waiting["number"], waiting["awaits_person"]) == (4, True)


async def test_matrix_waiting_for_the_environment_is_pending_with_a_reason(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(run_follower, "_LOOK_EVERY_S", 0.01)
    async with a_shop(tmp_path, HEAD + "  ship: {deploys: production, matrix: {n: [1, 2]}, run: ./deploy}\n") as shop:
        await shop.push()
        await shop.reaches(1, "running")
        await shop.push()
        reason, run = await shop.reaches(2, "queued"), "shop/prices/ci#2"
        for shown in (await shop.client.fetch_run(run), await shop.client.fetch_why(run)):
            assert [task["state"] for task in shown["tasks"]] == ["pending"] * 3
        told: list[object] = []
        async with running(run_follower._poll_waiting(shop.client, run, told.append, is_alone=False)):
            assert await until(lambda: asyncio.sleep(0, told), 60) == [("ship", reason)]
        assert "to which shop/prices/ci#1" in reason


async def test_environment_stays_restricted_after_its_repository_is_removed(tmp_path: Path) -> None:
    async with a_shop(tmp_path) as shop:
        await shop.push()
        await shop.deploy(1)
        await propose(shop.watched.api, DeleteRepository(project="default", name="shop/prices"))
        body = {"name": "Other", "image": "alpine", "tasks": {"ship": {"deploys": "production", "run": "./deploy"}}}
        await shop.watched.api.call("POST", "/api/v1/runs", json=body)
        sql = "SELECT state FROM deployment WHERE pipeline = 'Other' AND state NOT IN ('planned', 'due')"
        assert await until(lambda: shop.watched.rows(sql), 60) == [("refused",)]


async def test_only_permitted_branches_can_deploy_to_an_environment_used_by_main(tmp_path: Path) -> None:
    async with a_shop(tmp_path) as shop:
        tree, client = shop.watched.tree, shop.client
        await shop.push()
        await shop.deploy(1)
        tree.git("switch", "-c", "hotfix/a")
        await shop.push()
        assert "branch hotfix/a of shop/prices may not deploy" in await shop.reaches(2, "refused")
        tree.git("tag", "v1")
        await shop.watched.look()
        await shop.reaches(3, "refused")
        await client.put_environment("production", repositories=["shop/prices"], branches=["hotfix/*"])
        await client.retry_run("shop/prices/ci#2")
        await shop.reaches(4, "asking")
        await client.put_environment("production", repositories=["shop/prices"], tags=["v*"])
        assert "which is for tag v* of shop/prices" in await shop.reaches(4, "refused")
        with pytest.raises(PistageError, match="ci#1 may no longer deploy to 'production'"):
            await client.roll_back("production", to="shop/prices/ci#1")
        history = (await client.fetch_environment("production"))["history"]
        assert [one["started_by"] for one in history if one["number"] in {1, 4}] == ["cluster", "@bob"]
        for wrong, code in (
            ({"repositories": [], "tags": ["v*"]}, Code.INVALID),
            ({"repositories": ["no"]}, Code.NOT_FOUND),
        ):
            with pytest.raises(PistageError) as refusal:
                await client.put_environment("production", **wrong)
            assert refusal.value.code is code


async def test_command_suggested_for_a_refused_deployment_permits_only_that_branch(tmp_path: Path) -> None:
    async with a_shop(tmp_path) as shop:
        tree, client = shop.watched.tree, shop.client
        await client.put_environment("production", repositories=["shop/prices"], branches=["main"], tags=["v*"])
        tree.git("switch", "-c", "hotfix/a")
        await shop.push()
        command = shlex.split((await shop.reaches(1, "refused")).split("`")[1])
        server = ["--server", shop.watched.api.master.url, "--token", TOKEN]
        process = await asyncio.create_subprocess_exec(sys.executable, "-m", *command, *server)
        assert await process.wait() == 0
        await client.retry_run("shop/prices/ci#1")
        await shop.reaches(2, "asking")
        rule = (await client.fetch_environment("production"))["rule"]
        assert (rule["repositories"], rule["branches"], rule["tags"]) == (["shop/prices"], ["main", "hotfix/a"], ["v*"])


async def test_rule_for_an_earlier_repository_of_the_same_name_says_so(tmp_path: Path) -> None:
    async with a_shop(tmp_path) as shop:
        client, rule = shop.client, {"repositories": ["shop/prices"], "branches": ["main"]}

        async def remedy_of(number: int) -> Any:
            ((run_id,),) = await shop.watched.rows(f"SELECT id FROM run WHERE number = {number}")
            _, run = await shop.watched.api.call("GET", f"/api/v1/runs/{run_id}")
            return run["tasks"][0]["cause"]["problem"]["remedy"]

        await client.put_environment("production", **rule)
        await shop.push()
        await shop.deploy(1)
        await shop.watched.add_again()
        assert (await client.fetch_environment("production"))["removed_repositories"] == ["shop/prices"]
        await shop.push()
        reason = await shop.reaches(2, "refused")
        assert "whose rule names an earlier repository of that name" in reason
        assert reason.endswith("`pistage environment set production --repo shop/prices --branch main`")
        place = {"environment": "production", "repository": "shop/prices"}
        assert await remedy_of(2) == {"code": "renew_environment_rule", **place}

        await client.put_environment("production", **rule)
        assert (await client.fetch_environment("production"))["removed_repositories"] == []
        await shop.push()
        await shop.deploy(3)
        with pytest.raises(PistageError, match="its repository was removed and added again"):
            await client.roll_back("production", to="shop/prices/ci#1")
        shop.watched.tree.git("switch", "-c", "hotfix/a")
        await shop.push()
        await shop.reaches(4, "refused")
        assert await remedy_of(4) == {"code": "change_environment_rule", **place}


async def test_path_filter_skips_a_deployment_only_if_that_version_is_still_deployed(tmp_path: Path) -> None:
    async with a_shop(tmp_path, HEAD + "  ship: {deploys: production, paths: [api], run: ./deploy}\n") as shop:
        await shop.push("api/a")
        await shop.finish(1)
        await shop.push("docs/a")
        assert (await shop.client.fetch_run("shop/prices/ci#2"))["tasks"][0]["state"] == "skipped"
        shop.watched.tree.git("tag", "v1")  # the deployed result then belongs to another ref
        await shop.watched.look()
        await shop.finish(3)
        await shop.push("docs/a")
        await shop.finish(4)
        await shop.client.roll_back("production", to="shop/prices/ci#1")
        await shop.finish(5)
        await shop.client.resume_environment("production")
        last = await shop.push("docs/a")
        await shop.finish(6)
        assert (await shop.current())["commit"] == last


async def test_ancestry_check_fails_in_a_shallow_mirror(tmp_path: Path) -> None:
    async with a_shop(tmp_path) as shop:
        first, _, last = await shop.push(), await shop.push(), await shop.push()
        tree = shop.watched.tree
        tree.git("clone", "--depth=1", f"file://{tmp_path / 'tree'}", str(tmp_path / "shallow"))
        (tmp_path / "shallow/.git").rename(tmp_path / "mirror")
        mirror = MasterMirror(tmp_path / "mirror", GitRemote(url=NOWHERE), 1 << 30, 0)
        with pytest.raises(PistageError, match="shallow"):
            await mirror.is_ancestor(first, last)
        (tmp_path / "mirror/shallow").unlink()  # like a mirror that was fetched from a shallow server
        with pytest.raises(PistageError):
            await mirror.is_ancestor(first, last)


async def test_client_reports_masters_too_old_for_environments() -> None:
    app = web.Application(middlewares=[http.explain_errors])
    async with TestServer(app) as server, Client([str(server.make_url("")).rstrip("/")]) as client:
        for call in (client.fetch_environments, partial(client.roll_back, "production")):
            with pytest.raises(PistageError, match="too old for environments"):
                await call()


async def test_deploys_key_is_rejected_until_every_master_supports_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with a_master(tmp_path) as api:
        monkeypatch.setattr(type(api.master.context.replica), "command_version", 4)
        status, said = await api.call("POST", "/api/v1/runs", data=HELLO_YAML + "deploys: production\n")
        assert (status < 500, "some masters do not support `deploys`" in str(said)) == (True, True)


async def test_rollback_that_cannot_deploy_is_rejected(tmp_path: Path) -> None:
    async with a_shop(tmp_path, GATED + "  tell: {needs: ship, approve: true, run: x}\n") as shop:
        shop.watched.tree.git("switch", "-c", "topic")
        await shop.push()
        await shop.deploy(1)
        await shop.client.cancel_run("shop/prices/ci#1")
        shop.watched.tree.git("switch", "--ignore-other-worktrees", "main")
        await shop.push()
        await shop.deploy(2)
        with pytest.raises(PistageError, match="may no longer deploy"):
            await shop.client.roll_back("production", to="shop/prices/ci#1")
