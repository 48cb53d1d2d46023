"""Tests of runs for closed pull requests and of retired environments, with a real agent and fake Git providers."""

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from pistage.core import limits
from pistage.core.commands import versions
from pistage.errors import PistageError
from tests.support import nightly, program
from tests.support.chaos.cluster import until
from tests.support.forges.github import FakeGitHub
from tests.support.forges.gitlab import FakeGitLab
from tests.support.forges.previews import CLOSED, FILE, PATH, PREVIEW, Previews, check_life_cycle, some_previews
from tests.support.forges.servers import a_forge, be_patient, route_of
from tests.support.forges.site import FakeForge
from tests.support.master.fakes import TOKEN
from tests.support.master.users import a_user

BY_DAY = "tests/integration/master/repositories/test_closed_pull_requests.py"
NOTE = """\
on: pull_request_closed
concurrency: {group: notes, overflow: cancel-old}
env: {SITE: DIRECTORY}
run: printf %s "$PISTAGE_GIT_PULL_REQUEST_TITLE" >"$SITE/$PISTAGE_GIT_PULL_REQUEST"
"""


@pytest.fixture(autouse=True)
def patience(monkeypatch: pytest.MonkeyPatch) -> None:
    be_patient(monkeypatch)


@asynccontextmanager
async def at_github(directory: Path, text: str = PREVIEW, **settings: Any) -> AsyncIterator[tuple[FakeForge, Previews]]:
    async with (
        a_forge(FakeGitHub, directory / "forge") as forge,
        some_previews(forge, directory, text, **settings) as previews,
    ):
        yield forge, previews


async def waiting_removal(previews: Previews, number: int) -> str:
    """Close a pull request whose environment needs an approval, and return the id of the run once it asks."""
    await previews.site.set_open(PATH, number, is_open=False)
    runs = await until(
        lambda: previews.runs(number, CLOSED), 120, is_there=lambda runs: runs and runs[0]["awaits_approval"]
    )
    return str(runs[0]["id"])


async def reason_of_retry(previews: Previews, run_id: str) -> str:
    status, retry = await previews.api.call("POST", f"/api/v1/runs/{run_id}/retry", json={})
    assert status == 201, retry
    tasks = (await previews.api.ended(retry["id"]))["tasks"]
    return str(next(task["reason"] for task in tasks if task["state"] != "skipped"))


@pytest.mark.parametrize("kind", [FakeGitLab, *nightly.only(FakeGitHub)])
@pytest.mark.real_clock("the agent runs steps as real processes")
async def test_a_preview_follows_its_pull_request(kind: type[FakeForge], tmp_path: Path) -> None:
    async with a_forge(kind, tmp_path / "forge") as forge, some_previews(forge, tmp_path) as previews:
        await check_life_cycle(previews)


@pytest.mark.real_clock("the agent runs steps as real processes")
async def test_each_close_runs_once_whatever_webhooks_arrive_and_is_no_result_of_main(tmp_path: Path) -> None:
    async with at_github(tmp_path, NOTE) as (forge, previews):
        kept, forge.delivers = forge.repositories[PATH], False
        for branch in ("$(false)", "'{{1}}"):
            await forge.open_pull_request(PATH, branch)
        await previews.look()
        for number in (1, 2):
            await forge.set_open(PATH, number, is_open=False)
        await previews.look()
        forge.delivers = True
        await forge.tell(kept, "pull_request")
        await previews.look()
        assert [(await previews.ended(number, CLOSED))["state"] for number in (1, 2)] == ["succeeded"] * 2
        assert previews.deployed == {"1": "Merge $(false)", "2": "Merge '{{1}}"}
        assert (await previews.api.call("GET", "/api/v1/runs?branch=main"))[1]["items"] == []
        await forge.set_open(PATH, 1, is_open=True)
        await previews.look()
        for kind in ("branch", "pull_request"):
            heads = (await previews.api.call("GET", f"{route_of(PATH)}/heads?kind={kind}"))[1]["items"]
            assert heads and not any(head["runs"] for head in heads)
        assert kept.statuses == {}


@pytest.mark.real_clock("the agent runs steps as real processes")
async def test_a_removal_obeys_the_rule_of_its_environment_and_a_reopen_cancels_it(tmp_path: Path) -> None:
    async with at_github(tmp_path) as (forge, previews):
        number = await previews.open("fix")
        await previews.environment("review/fix", "PUT", repositories=[PATH], approved_by=["role:admin"])
        run_id = await waiting_removal(previews, number)
        changes = (await previews.api.call("GET", f"/api/v1/runs/{run_id}/changes?task=remove"))[1]
        assert (changes["is_retirement"], changes["commits"], changes["problem"]) == (True, [], "")
        author = await a_user(previews.api, "bob", default="admin")
        assert (await author.call("POST", f"/api/v1/runs/{run_id}/approve", json={"task": "remove"}))[0] == 403
        await forge.set_open(PATH, number, is_open=True)
        assert (await previews.api.ended(run_id))["reason"] == "pull request 1 was reopened"
        assert await reason_of_retry(previews, run_id) == "'review/fix' is not retired, because pull request 1 uses it"

        await previews.environment("review/fix", "PUT", repositories=[PATH], branches=["main"])
        await forge.set_open(PATH, number, is_open=False)
        assert (await previews.ended(number, CLOSED, count=3))["state"] == "failed"
        assert "may not deploy" in (await previews.environment("review/fix"))["history"][0]["reason"]
        assert list(previews.deployed) == ["fix"]


@pytest.mark.nightly(BY_DAY)
async def test_a_preview_stays_for_another_pull_request_and_no_older_run_brings_it_back(tmp_path: Path) -> None:
    async with at_github(tmp_path) as (forge, previews):
        first, pulls = await previews.open("fix"), forge.repositories[PATH].pulls
        pulls.append(replace(pulls[0], number=2))
        await previews.look()
        deployed = await previews.ended(2)
        await forge.set_open(PATH, 2, is_open=False)
        assert (await previews.ended(2, CLOSED))["state"] == "cancelled"
        assert list(previews.deployed) == ["fix"]
        await forge.set_open(PATH, first, is_open=False)
        removal = await previews.ended(first, CLOSED)
        assert "by its retirement in" in await reason_of_retry(previews, deployed["id"])
        assert previews.deployed == {}
        refusal = await previews.environment("review/fix", "POST", "/rollback", to=removal["id"])
        assert "no successful deployment" in refusal["detail"]
        rollback = await previews.environment("review/fix", "POST", "/rollback", to=deployed["id"])
        assert (await previews.api.ended(rollback["id"]))["state"] == "succeeded"
        assert list(previews.deployed) == ["fix"]


@pytest.mark.nightly(BY_DAY)
async def test_another_pull_request_from_the_branch_does_not_keep_a_numbered_preview(tmp_path: Path) -> None:
    async with at_github(tmp_path, PREVIEW.replace("request.branch }}", "request.number }}")) as (forge, previews):
        first, pulls = await previews.open("fix"), forge.repositories[PATH].pulls
        pulls.append(replace(pulls[0], number=2))
        await previews.look()
        await previews.ended(2)
        await forge.set_open(PATH, first, is_open=False)
        assert (await previews.ended(first, CLOSED))["state"] == "succeeded"
        assert [(await previews.environment(f"review/{number}"))["is_retired"] for number in (1, 2)] == [True, False]


@pytest.mark.nightly(BY_DAY)
@pytest.mark.parametrize("is_merged", [False, True])
async def test_a_strict_project_needs_two_approvers_unless_it_knows_who_closed(tmp_path: Path, is_merged: bool) -> None:
    text = PREVIEW.replace("    retires:", "    checkout: false\n    retires:")
    async with at_github(tmp_path, text) as (forge, previews):
        users = {name: await a_user(previews.api, name, default="admin") for name in ("ada", "bob", "cy", "dan")}
        number = await previews.open("fix")
        await forge.push(PATH, {"by-ada": ""})
        await previews.environment("review/fix", "PUT", repositories=[PATH], approved_by=["role:admin"])
        assert (await previews.api.call("PUT", "/api/v1/projects/default", json={"is_strict": True}))[0] == 200
        if is_merged:
            await forge.merge(PATH, number)
        run_id = await waiting_removal(previews, number)
        approve = f"/api/v1/runs/{run_id}/approve"
        for name, status in (("ada", 403), ("bob", 403), ("cy", 200)):
            assert (await users[name].call("POST", approve, json={"task": "remove"}))[0] == status
        if not is_merged:
            tasks = (await previews.api.call("GET", f"/api/v1/runs/{run_id}"))[1]["tasks"]
            assert tasks[1]["approval"]["unknown_starter"] == "it is not known who closed the pull request"
            assert (await users["dan"].call("POST", approve, json={"task": "remove"}))[0] == 200
        assert (await previews.api.ended(run_id))["state"] == "succeeded"


@pytest.mark.nightly(BY_DAY)
async def test_a_retried_close_lets_the_reopened_pull_request_skip_nothing(tmp_path: Path) -> None:
    text = "on: [pull_request, pull_request_closed]\ntasks:\n  test: {paths: [src], run: 'true'}\n"
    async with at_github(tmp_path, text) as (forge, previews):
        await forge.push(PATH, {"src/main.c": ""})
        await previews.look()
        number, _ = await forge.open_pull_request(PATH, "fix")
        await previews.ended(number)
        await forge.set_open(PATH, number, is_open=False)
        closed = await previews.ended(number, CLOSED)
        await forge.update_pull_request(PATH, number, {FILE: "on: manual\nrun: 'true'\n"})
        await forge.set_open(PATH, number, is_open=True)
        await previews.look()
        await reason_of_retry(previews, closed["id"])
        await forge.update_pull_request(PATH, number, {FILE: text})
        await previews.look()
        assert [task["state"] for task in (await previews.ended(number, count=2))["tasks"]] == ["succeeded"]


@pytest.mark.nightly(BY_DAY)
async def test_why_does_not_explain_the_default_branch_with_a_close(tmp_path: Path) -> None:
    async with at_github(tmp_path, "on: {push: [main], pull_request_closed: true}\nrun: 'true'\n") as (forge, previews):
        number, _ = await forge.open_pull_request(PATH, "fix")
        await previews.look()
        await forge.merge(PATH, number)
        await previews.ended(number, CLOSED)
        await previews.look()
        environ = {"PISTAGE_SERVER": previews.api.url, "PISTAGE_TOKEN": TOKEN}
        _, out, err = await program.call(["why", "--json"], environ, directory=forge.repositories[PATH].tree.directory)
        [pushed] = (await previews.api.call("GET", "/api/v1/runs?branch=main"))[1]["items"]
        assert [one["id"] for one in json.loads(out)] == [pushed["id"]], err


@pytest.mark.nightly(BY_DAY)
async def test_a_close_does_not_retire_what_another_branch_has_deployed(tmp_path: Path) -> None:
    async with at_github(tmp_path, PREVIEW.replace("{{ .git.pull_request.branch }}", "shared")) as (forge, previews):
        first, _ = await previews.open("one"), await previews.open("two")
        await forge.set_open(PATH, first, is_open=False)
        await previews.ended(first, CLOSED)
        shown = await previews.environment("review/shared")
        assert not shown["is_retired"] and shown["history"][0]["reason"].endswith("because pull request 2 uses it")


@pytest.mark.nightly(BY_DAY)
async def test_a_manual_retirement_does_not_reserve_the_environment_for_main(tmp_path: Path) -> None:
    async with at_github(tmp_path) as (forge, previews):
        number = await previews.open("fix")
        await forge.push(PATH, {".pistage/remove.yaml": "on: manual\nretires: review/fix\nrun: 'true'\n"})
        await previews.look()
        status, run = await previews.api.call("POST", f"{route_of(PATH)}/runs", json={"pipeline": "remove"})
        assert status == 201, run
        await previews.api.ended(run["id"])
        assert (await previews.environment("review/fix"))["is_retired"]
        await forge.push(PATH, {"more": ""}, "fix")
        assert (await previews.ended(number, count=2))["state"] == "succeeded"


async def test_the_run_gets_no_secret_that_is_only_for_the_default_branch(tmp_path: Path) -> None:
    async with at_github(tmp_path, NOTE + "secrets: {KEY: key}\n") as (forge, previews):
        rule = {"value": "the deploy key", "repositories": [PATH], "branches": ["main"]}
        assert (await previews.api.call("PUT", "/api/v1/secrets/key", json=rule))[0] == 200
        number, _ = await forge.open_pull_request(PATH, "fix")
        await previews.look()
        await forge.merge(PATH, number)
        [task] = (await previews.ended(number, CLOSED))["tasks"]
        assert task["state"] == "failed" and "this run is for pull request 1" in task["reason"]


async def test_the_close_of_a_fork_is_untrusted_and_waits_for_an_approval(tmp_path: Path) -> None:
    async with at_github(tmp_path, NOTE) as (forge, previews):
        number, _ = await forge.open_pull_request(PATH, "main", is_fork=True)
        await previews.look()
        await waiting_removal(previews, number)
        [run] = await previews.runs(number, CLOSED)
        assert (run["is_untrusted"], run["git"]["branch"], previews.deployed) == (True, "", {})


@pytest.mark.nightly(BY_DAY)
async def test_a_close_waits_for_the_provider_and_for_the_rate_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def omit_from_list(request: web.Request) -> web.Response | None:
        return web.json_response([]) if request.query.get("state") == "open" else None

    async with at_github(tmp_path, NOTE, untrusted_authors=["eve"]) as (forge, previews):
        number, _ = await forge.open_pull_request(PATH, "fix")
        await previews.look()
        forge.interfere = omit_from_list
        with pytest.raises(PistageError, match="is open, but was not listed"):
            await previews.look()
        forge.interfere = None
        with monkeypatch.context() as patch:
            patch.setattr(limits, "EVENTS_A_MINUTE_MAX", 0)
            await forge.set_open(PATH, number, is_open=False)
            with pytest.raises(PistageError, match="closed pull request 1 waits"):
                await previews.look()
            assert await previews.runs(number, CLOSED) == []
        await previews.look()
        run = await previews.ended(number, CLOSED)
        assert (run["state"], run["is_untrusted"]) == ("succeeded", False)


@pytest.mark.nightly("tests/unit/core/definition/repository/test_closed_pull_requests.py")
async def test_a_close_starts_no_run_while_a_master_is_older(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(versions, "NEWEST", 5)
    async with at_github(tmp_path) as (forge, previews):
        number = await previews.open("fix")
        await forge.set_open(PATH, number, is_open=False)
        await previews.look()
        assert "some masters do not support `pull_request_closed`" in (await previews.reasons())[0]
        text = "name: remove\nretires: review/fix\nimage: alpine\nrun: x\n"
        _, refusal = await previews.api.call("POST", "/api/v1/runs", data=text)
        assert "some masters do not support `retires`" in refusal["detail"]


async def test_a_preview_has_an_address_and_can_be_stopped_until_the_next_commit(tmp_path: Path) -> None:
    address = 'outputs: [environment_url]\n    run: echo "https://a.example/>b" >$PISTAGE_OUTPUTS/environment_url; echo'
    text = PREVIEW.replace("run: echo", address) + f"  other: {{when: .git.event == '{CLOSED}', run: 'false'}}\n"
    async with at_github(tmp_path, text, comments=True) as (forge, previews):
        number, _ = await previews.open("fix"), await previews.open("other")
        assert (await previews.environment("review/fix"))["url"] == "https://a.example/>b"
        await until(lambda: "[open](<https://a.example/%3Eb>)" in str(forge.repositories[PATH].comments), 60)
        run = await previews.api.ended((await previews.environment("review/fix", "POST", "/stop"))["id"])
        shown = await previews.environment("review/fix")
        assert (run["state"], list(previews.deployed), shown["is_retired"], shown["url"]) == (
            "succeeded",
            ["other"],
            True,
            "",
        )
        assert (await previews.environment("review/fix", "POST", "/stop"))["status"] == 409
        commit = await forge.update_pull_request(PATH, number, {"a": "1"})
        await previews.ended(number, count=2)
        assert previews.deployed["fix"] == commit


@pytest.mark.parametrize("bases", ["main", "true"])
async def test_a_preview_is_retired_if_no_run_deploys_it_for_a_new_base(tmp_path: Path, bases: str) -> None:
    async with at_github(tmp_path, PREVIEW.replace("true", bases)) as (forge, previews):
        number = await previews.open("fix")
        forge.repositories[PATH].pulls[number - 1].base = "next"
        await previews.look()
        run = await (previews.ended(number, CLOSED) if bases == "main" else previews.ended(number, count=2))
        assert (run["state"], list(previews.deployed)) == ("succeeded", [] if bases == "main" else ["fix"])
        assert len(await previews.runs(number, CLOSED)) == (bases == "main")


async def test_a_push_after_a_change_of_base_does_not_save_the_stale_preview(tmp_path: Path) -> None:
    async with at_github(tmp_path, PREVIEW.replace("true", "main")) as (forge, previews):
        number = await previews.open("fix")
        await previews.environment("review/fix", "PUT", "/freeze", reason="Wait")
        forge.repositories[PATH].pulls[number - 1].base = "next"
        await previews.look()
        await forge.update_pull_request(PATH, number, {"a": "1"})
        await previews.look()
        await previews.environment("review/fix", "DELETE", "/freeze")
        assert ((await previews.ended(number, CLOSED, count=2))["state"], previews.deployed) == ("succeeded", {})
