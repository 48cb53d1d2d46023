"""Tests of the restrictions on untrusted runs, whose code may come from an external contributor.

They come from forks and from branches that are marked as untrusted, and have limited access to actions (reusable
pipelines), queues and other runs. The tests use a real Git server and a fake Git provider.
"""

from pathlib import Path
from typing import Any

import pytest

from pistage.core import commands as c
from pistage.core import limits
from pistage.core.changes import QueueSettings
from pistage.core.repositories.pushes import ForgeAccount, Push
from pistage.core.repositories.settings import ForgeKind, ForkRule, Repository
from tests.support.git.commit_statuses import Checked, a_checked
from tests.support.git.watched import FILE, a_file
from tests.support.master.users import propose

ACTION = "name: Migrate Billing\nimage: alpine\ninputs: {host: {enum: [db7], default: db7}}\nrun: x\n"


async def configure(ci: Checked, **given: Any) -> None:
    settings = Repository(url=ci.watched.forge.remote.url, forge="git", path="shop/prices", **given)
    put = c.PutRepository(id="", project="default", owner="cluster", name="shop/prices", repository=settings)
    await propose(ci.watched.api, put)


async def from_fork(ci: Checked, text: str) -> list[str]:
    ci.watched.tree.git("switch", "--detach", "main")
    commit = ci.watched.tree.commit({FILE: f"on: pull_request\n{text}\n"})
    ci.watched.tree.git("update-ref", "refs/pull/1/head", commit)
    ci.watched.forge.open(1, "idea", commit, is_fork=True)
    return await ci.work()


async def test_fork_can_use_only_actions_opened_to_untrusted_runs(tmp_path: Path) -> None:
    async with a_checked(tmp_path, a_file()) as ci:
        api, path = ci.watched.api, "/api/v1/actions/Migrate Billing"
        await configure(ci, forks=ForkRule.RUN)
        await api.call("PUT", path, data=ACTION)
        assert await from_fork(ci, "dep: Migrate Biling") == await from_fork(ci, "dep: Migrate Billing") == []
        assert await ci.status() == "failure #2 failed: .pistage/ci.yaml:2: `pistage lint` checks this file"
        (misspelt,), (closed,) = await ci.watched.rows("SELECT reason FROM run ORDER BY number")
        assert "Billing" not in misspelt and "action put FILE --untrusted" in closed
        await api.call("PUT", f"{path}?untrusted=1", data=ACTION)
        await api.call("PUT", path, data=f"{ACTION}retry: 0\n")
        assert await from_fork(ci, "dep: Migrate Billing\nname: Open") == ["main"]
        await from_fork(ci, "uses: {a: {dep: Migrate Billing, with: {host: x}}}")
        assert (status := await ci.status()).startswith("failure") and "db7" not in status
        await api.call("PUT", f"{path}?untrusted=0", data=ACTION)
        assert await from_fork(ci, "dep: Migrate Billing\nname: Closed") == []


async def test_retried_fork_run_cannot_use_a_queue_that_was_closed(tmp_path: Path) -> None:
    async with a_checked(tmp_path, a_file()) as ci:
        await configure(ci, forks=ForkRule.RUN)
        await propose(ci.watched.api, c.PutQueue(queue=QueueSettings(name="deploys"), allows_untrusted=True))
        await from_fork(ci, "image: alpine\nrun: x\nqueue: deploys")
        await propose(ci.watched.api, c.PutQueue(queue=QueueSettings(name="deploys"), allows_untrusted=False))
        await ci.on_run("POST", 1, "/retry")
        assert await ci.watched.rows("SELECT queue FROM run ORDER BY number") == [("deploys",), ("default",)]


async def refusal_of_retry(ci: Checked) -> str:
    ((run_id,),) = await ci.watched.rows("SELECT id FROM run")
    status, said = await ci.watched.api.call("POST", f"/api/v1/runs/{run_id}/retry")
    assert status == 403, said
    return str(said)


async def test_retry_cannot_use_an_action_that_was_closed(tmp_path: Path) -> None:
    async with a_checked(tmp_path, a_file()) as ci:
        api, path = ci.watched.api, "/api/v1/actions/Migrate Billing"
        await configure(ci, forks=ForkRule.RUN)
        await api.call("PUT", f"{path}?untrusted=1", data=ACTION)
        assert await from_fork(ci, "dep: Migrate Billing") == ["main"]
        await api.call("PUT", f"{path}?untrusted=0", data=ACTION)
        assert "may not use the action" in await refusal_of_retry(ci)
        await api.call("PUT", f"{path}?untrusted=1", data=ACTION)
        await ci.on_run("POST", 1, "/retry")
        assert await ci.work() == ["main"]


async def test_retry_of_a_fork_run_follows_the_current_rule_for_forks(tmp_path: Path) -> None:
    async with a_checked(tmp_path, a_file()) as ci:
        await configure(ci, forks=ForkRule.RUN)
        await from_fork(ci, "image: alpine\nrun: x")
        assert "retry_obstacle" not in await ci.on_run("GET", 1)
        await configure(ci, forks=ForkRule.APPROVE)
        assert "requires an approval for forks" in await refusal_of_retry(ci)
        assert (await ci.on_run("GET", 1))["retry_obstacle"] == "fork_rule_changed"
        await configure(ci, forks=ForkRule.IGNORE)
        assert "does not run pull requests from forks" in await refusal_of_retry(ci)
        assert (await ci.on_run("GET", 1))["retry_obstacle"] == "fork_rule_changed"


@pytest.mark.parametrize("is_strict", [False, True])
async def test_retry_is_untrusted_once_its_branch_is(tmp_path: Path, is_strict: bool) -> None:
    async with a_checked(tmp_path, "on: push\nimage: alpine\nqueue: deploys\nrun: x\n") as ci:
        await propose(ci.watched.api, c.PutQueue(queue=QueueSettings(name="deploys"), allows_untrusted=False))
        ci.watched.tree.git("switch", "-c", "renovate/flask")
        await ci.push({"a": "1"})
        await ci.on_run("POST", 1, "/retry")
        await ci.work()
        await configure(ci, untrusted_branches=() if is_strict else ("renovate/*",))
        await propose(ci.watched.api, c.PutProject(name="default", owner="cluster", is_strict=is_strict))
        await ci.on_run("POST", 1, "/retry")
        rows = await ci.watched.rows("SELECT is_untrusted, stranger IS NOT NULL, queue FROM run ORDER BY number")
        assert rows == [(None, 0, "deploys"), (None, 0, "deploys"), (1, 1, "default")]


@pytest.mark.parametrize(("pusher", "is_untrusted"), [("ada", False), ("intern", True), ("", True)])
async def test_retry_of_a_manual_run_is_as_trusted_as_a_new_one(
    tmp_path: Path, pusher: str, is_untrusted: bool
) -> None:
    async with a_checked(tmp_path, a_file("{manual: true}")) as ci:
        ci.watched.tree.git("switch", "-c", "topic")
        push = Push(ref="refs/heads/topic", after=ci.watched.tree.commit(), account=ForgeAccount(login=pusher))
        ci.watched.forge.pushes = [push] if pusher else []
        await ci.work()
        path, body = "/api/v1/repositories/shop%2Fprices/runs", {"pipeline": FILE, "branch": "topic"}
        assert not (await ci.watched.api.call("POST", path, json=body))[1]["is_untrusted"]
        await ci.work()
        await configure(ci, untrusted_authors=("intern",))
        _, new = await ci.watched.api.call("POST", path, json=body)
        again = await ci.on_run("POST", 1, "/retry")
        assert again["is_untrusted"] == new["is_untrusted"] == is_untrusted
        assert again["git"]["sender"] == new["git"]["sender"]


async def test_trusted_run_ignores_results_from_an_untrusted_branch(tmp_path: Path) -> None:
    async with a_checked(tmp_path, "on: push\nimage: alpine\nuses: {test: {paths: [src], run: x}}\n") as ci:
        await configure(ci, untrusted_branches=("try/*",))
        ci.watched.tree.git("switch", "-c", "try/a")
        assert await ci.push({"src": "1"}) == ["test"]
        assert (await ci.status()).startswith("success")
        assert await ci.push({"README": "1"}) == []
        await configure(ci)
        assert await ci.push({"README": "2"}) == ["test"]
        strangers = await ci.watched.rows("SELECT stranger FROM run ORDER BY number")
        assert strangers == [("branch try/a of repository shop/prices",)] * 2 + [(None,)]


async def test_strict_project_distrusts_bot_pull_requests_also_in_the_merge_queue(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "PUSHER_WAIT_MS", 0)
    async with a_checked(tmp_path, a_file("{pull_request: main}"), kind=ForgeKind.GITHUB) as ci:
        tree, branches = ci.watched.tree, {1: "first", 2: "dependabot/pip/flask", 3: "third"}
        await propose(ci.watched.api, c.PutProject(name="default", owner="cluster", is_strict=True))
        for number, branch in branches.items():
            tree.git("switch", "-c", branch, "main")
            ci.watched.forge.open(number, branch, tree.commit({f"change-{number}": "1"}))
        await ci.work()
        tree.git("switch", "--detach", "main")
        for number in branches:
            onto = tree.git("rev-parse", "HEAD")
            tree.commit({f"change-{number}": "1"}, "A squash")
            tree.git("branch", f"gh-readonly-queue/main/pr-{number}-{onto}")
        await ci.work()
        rows = await ci.watched.rows("SELECT pull_request, is_untrusted FROM run ORDER BY git_ref")
        assert rows == [(1, None), (2, 1), (3, 1), (1, None), (2, 1), (3, None)]
