"""Tests of the two-person rule for approvals: a user who caused a run, for example by pushing, cannot approve it.

The masters learn who pushed from a (fake) GitHub or GitLab, by polling or through webhook deliveries. The rule must
hold however and whenever they learn it. A pusher is linked if their provider account is associated with a Pistage user.
"""

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from pistage import wire
from pistage.core import commands as c
from pistage.core import limits
from pistage.core.access import Role, UserKind
from pistage.core.commands import versions
from pistage.core.plans.git import PULL_REQUESTS
from pistage.core.repositories.pushes import ForgeAccount, Push
from pistage.errors import PistageError
from pistage.master.repositories import push_attribution
from pistage.master.repositories.forges.payloads import ForgePayload
from pistage.value import replace as replace_fields
from tests.support.chaos.cluster import until
from tests.support.forges.deploys import DEPLOY, FILE, PATH, VALUE, Deploys, some_deploys
from tests.support.forges.github import FakeGitHub, FakeGitHubForApp
from tests.support.forges.gitlab import FakeGitLab
from tests.support.forges.servers import add_repository, route_of
from tests.support.forges.site import FakeForge, Moved
from tests.support.master.approvals import decide, waiting
from tests.support.master.fakes import Api, a_master
from tests.support.master.users import a_user, propose

GATED = DEPLOY + "approve: {inputs: {ticket: {}}}\n"
NIGHT = GATED.replace("on: push", "schedule: '0 3 1 1 *'")


async def people(api: Api) -> list[Api]:
    return [await a_user(api, name, default="editor") for name in ("ada", "bob", "cy", "dan")]


async def answers(run_id: str, *asked: Api) -> list[int]:
    await waiting(asked[0], run_id)
    return [(await decide(who, run_id))[0] for who in asked]


def of_commit(request: web.Request, pulls: list[dict[str, Any]]) -> web.Response | None:
    """Answer a request for the pull requests of a commit. The list of closed ones omits them."""
    own = [one for one in pulls if one.get("merge_commit_sha", "") in request.path]
    return web.json_response(own) if "/commits/" in request.path else None


async def untold(ci: Deploys, by: str) -> tuple[str, Moved]:
    """Push a commit that appears in no webhook delivery and not in the provider's push history.

    Return the run's ID and the push.
    """
    ci.forge.delivers = False
    commit = await ci.push(by=by)
    moved, ci.forge.delivers = ci.forge.repositories[PATH].history.pop(), True
    return (await ci.run_of(commit))["id"], moved


@pytest.mark.parametrize("kind", [FakeGitHub, FakeGitHubForApp, FakeGitLab])
async def test_poll_finds_all_pushers_of_the_branch_and_no_others(tmp_path: Path, kind: type[FakeForge]) -> None:
    async with some_deploys(tmp_path, kind, GATED, is_polled=True) as ci:
        ada, bob, cy, _ = await people(ci.api)
        await ci.push(by="ada")
        commit = await ci.push(by="bob")
        await ci.push("side", by="cy")
        run = await ci.run_of(commit)
        assert (run["git"]["sender"], (await waiting(ada, run["id"]))["unknown_starter"]) == ("bob", "")
        assert await answers(run["id"], ada, bob, cy) == [403, 403, 200]
        assert await answers((await ci.run_of(await ci.push(by="cy")))["id"], cy, ada) == [403, 200]


async def test_pusher_of_a_commit_that_had_no_run_cannot_approve_the_next_run(tmp_path: Path) -> None:
    async with some_deploys(tmp_path, text=GATED) as ci:
        ada, bob, cy, dan = await people(ci.api)
        await ci.push(by="ada", files={FILE: GATED.replace("on: push", "on: tag")})
        await ci.look()
        run_id = (await ci.run_of(await ci.push(by="bob", files={FILE: GATED})))["id"]
        assert await answers(run_id, ada, bob) == [403, 403]
        await decide(dan, run_id, reject=True)
        _, again = await cy.call("POST", f"/api/v1/runs/{run_id}/retry", json={})
        assert await answers(again["id"], ada, bob, cy, dan) == [403, 403, 403, 200]


@pytest.mark.parametrize(("merger", "for_author"), [("bob", 200), ("ada", 403), ("stranger", 403), ("robot", 403)])
async def test_pull_request_author_can_approve_only_if_another_user_merged(
    tmp_path: Path, merger: str, for_author: int
) -> None:
    async def merged(request: web.Request) -> web.Response | None:
        pull = {"base": {"ref": "main"}, "merge_commit_sha": commit, "user": {"login": "ada", "id": 7}}
        closed = [pull | {"merged_at": "2026-01-01T00:00:00Z"}, pull | {"user": {"login": "cy"}}]
        return of_commit(request, closed)

    async with some_deploys(tmp_path, text=GATED) as ci:
        ada, bob, cy, _ = await people(ci.api)
        await a_user(ci.api, "robot", kind=UserKind.SERVICE)
        run = await ci.run_of(commit := await ci.push(by=merger))
        ci.forge.interfere = merged
        if merger == "bob":
            assert await answers(run["id"], bob) == [403]
        assert await answers(run["id"], ada) == [for_author]
        assert (await decide(cy, run["id"]))[0] == (200 if for_author == 403 else 409)


async def test_author_can_approve_if_the_merge_is_reported_before_its_push(tmp_path: Path) -> None:
    async with some_deploys(tmp_path, text=GATED) as ci:
        ada, bob, _, _ = await people(ci.api)
        run_id, moved = await untold(ci, "bob")
        commit = (await ada.call("GET", f"/api/v1/runs/{run_id}"))[1]["git"]["commit"]
        await waiting(ada, run_id)
        pull = {"number": 1, "base": {"ref": "main"}, "merge_commit_sha": commit, "merged_at": "2026-01-01T00:00:00Z"}
        payload = {"action": "closed", "pull_request": pull | {"user": {"login": "ada"}, "merged_by": {"login": "bob"}}}
        [config] = (hook["config"] for hook in ci.forge.repositories[PATH].hooks.values())
        await ci.forge.deliver(config["url"], payload, {"X-GitHub-Event": "pull_request"}, config["secret"])
        await ci.look()
        ci.forge.repositories[PATH].history.append(moved)
        assert await answers(run_id, bob, ada) == [403, 200]


async def test_author_and_pushers_cannot_approve_a_pull_request_run(tmp_path: Path) -> None:
    async with some_deploys(tmp_path, text=GATED.replace("on: push", "on: pull_request")) as ci:
        ada, bob, cy, _ = await people(ci.api)
        await ci.run_of((await ci.forge.open_pull_request(PATH, "topic"))[1])
        run = await ci.run_of(await ci.push("topic", by="ada"))
        assert (await waiting(ada, run["id"]))["unknown_starter"] == ""
        assert await answers(run["id"], ada, bob, cy) == [403, 403, 200]


async def test_author_and_merger_cannot_approve_a_merge_queue_push(tmp_path: Path) -> None:
    async with some_deploys(tmp_path, text=GATED) as ci:
        ada, bob, cy, _ = await people(ci.api)
        run = await ci.run_of(commit := await ci.push(by="github-merge-queue[bot]"))
        pull = {"number": 1, "base": {"ref": "main"}, "merge_commit_sha": commit, "merged_by": None}
        merged = {"merged_at": "2026-01-01T00:00:00Z", "user": {"login": "ada"}, "merged_by": {"login": "bob"}}
        [config] = (hook["config"] for hook in ci.forge.repositories[PATH].hooks.values())
        for one in (pull | merged, pull | {"merged_at": None, "user": {"login": "cy"}}):
            payload = {"action": "closed", "pull_request": one}
            await ci.forge.deliver(config["url"], payload, {"X-GitHub-Event": "pull_request"}, config["secret"])
        assert await answers(run["id"], ada, bob, cy) == [403, 403, 200]


async def test_author_of_a_preexisting_pull_request_is_known(tmp_path: Path) -> None:
    async with some_deploys(tmp_path, text=GATED.replace("on: push", "on: pull_request")) as ci:
        ada, *_ = await people(ci.api)
        await ci.api.call("DELETE", route_of(PATH))
        _, before = await ci.forge.open_pull_request(PATH, "topic")
        await add_repository(ci.api, PATH, poll_s=3600)
        async with ci.api.master.context.replica.reader.single() as snapshot:
            ci.id = await snapshot.value("SELECT id FROM repository")
        await ci.look()
        pushed = Push(ref=f"{PULL_REQUESTS}1", after=await ci.push("topic"), account=ForgeAccount(login="ada"))
        delivered = (pushed, replace(pushed, ref="refs/heads/topic", before=before))
        await propose(ci.api, c.NotePushes(repository_id=ci.id, pushes=delivered))
        assert (await waiting(ada, (await ci.run_of(pushed.after))["id"]))["unknown_starter"] == ""


async def test_pusher_with_a_linked_login_but_another_account_id_is_unknown(tmp_path: Path) -> None:
    async with some_deploys(tmp_path, text=GATED) as ci:
        ada, bob, *_ = await people(ci.api)
        await propose(ci.api, c.LinkAccount(user="bob", provider=ci.forge.url, account_id="7", login="bob"))
        run_id = (await ci.run_of(await ci.push(by="bob")))["id"]
        assert "which user owns the Git provider account bob" in (await waiting(ada, run_id))["unknown_starter"]
        assert await answers(run_id, bob) == [403]
        await propose(ci.api, c.LinkAccount(user="bob", provider=ci.forge.url, login="bob"))
        assert (await waiting(ada, (await ci.run_of(await ci.push(by="bob")))["id"]))["unknown_starter"] == ""


async def test_approval_waits_for_a_delayed_delivery(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "PUSHER_WAIT_MS", 3_600_000)
    async with some_deploys(tmp_path, text=GATED) as ci:
        ada, bob, *_ = await people(ci.api)
        run_id, moved = await untold(ci, "ada")
        assert (await waiting(ada, run_id))["unknown_starter"] == "it is not known who pushed"
        early = c.DecideApproval(run_id=run_id, task="main", owner="ada", role_max=Role.ADMIN, is_approved=True)
        with pytest.raises(PistageError, match="has not yet reported"):
            await propose(ci.api, early)
        (own, _), _ = await asyncio.gather(
            decide(ada, run_id), ci.forge.tell(ci.forge.repositories[PATH], "push", moved)
        )
        card = await waiting(ada, run_id)
        assert (own, card["pushed_by"], card["unknown_starter"], card["may_approve"]) == (403, "ada", "", False)
        assert await answers(run_id, bob) == [200]


async def test_secret_is_denied_if_the_approver_turns_out_to_be_the_pusher(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "PUSHER_WAIT_MS", 0)
    async with some_deploys(tmp_path, text=GATED) as ci:
        ada, *_ = await people(ci.api)
        await ci.set_secret(approved_by=["ada"])
        run_id, moved = await untold(ci, "ada")
        assert (await waiting(ada, run_id))["demands"] == {"key": ["ada"]}
        assert await answers(run_id, ada) == [200]
        [row] = (await ci.api.call("GET", "/api/v1/audit?action=runs.approve"))[1]["items"]
        assert row["details"]["unknown_starter"] == "it is not known who pushed"
        await ci.forge.tell(ci.forge.repositories[PATH], "push", moved)
        assert "excluding users who started the run, and ada gave it" in await ci.given()


async def test_unlinked_pusher_requires_two_approvers_in_a_strict_project(tmp_path: Path) -> None:
    async with some_deploys(tmp_path, text=GATED) as ci:
        ada, bob, *_ = await people(ci.api)
        await propose(ci.api, c.PutProject(name="default", is_strict=True, owner="cluster"))
        run_id = (await ci.run_of(await ci.push(by="lovelace")))["id"]
        assert await answers(run_id, ada, ada) == [200, 200]
        card = await waiting(bob, run_id)
        assert "account lovelace, so it takes two approvers, and ada is the first" in card["reason"]
        assert (await decide(bob, run_id, **{"with": {"ticket": "another"}}))[0] == 409
        assert (await answers(run_id, bob), await ci.given()) == ([200], VALUE)

        account_id = str(ci.forge.repositories[PATH].history[-1].account_id)
        await propose(ci.api, c.LinkAccount(user="ada", provider=ci.forge.url, account_id=account_id))
        run_id = (await ci.run_of(await ci.push(by="lovelace")))["id"]
        assert (await answers(run_id, ada, bob), await ci.given()) == ([403, 200], VALUE)


async def test_renamed_user_keeps_their_identity_as_pusher_and_approver(tmp_path: Path) -> None:
    async with some_deploys(tmp_path, text=GATED) as ci:
        ada, bob, *_ = await people(ci.api)
        await propose(ci.api, c.PutProject(name="default", is_strict=True, owner="cluster"))
        run_id = (await ci.run_of(await ci.push(by="stranger")))["id"]
        assert await answers(run_id, ada) == [200]
        await propose(ci.api, c.RenameUser(name="ada", new_name="lovelace"))
        assert await answers(run_id, ada) == [200]
        assert (await waiting(bob, run_id))["first_approver"] == "lovelace"
        assert (await answers(run_id, bob), await ci.given()) == ([200], VALUE)
        run_id = (await ci.run_of(await ci.push(by="ada")))["id"]
        assert await answers(run_id, ada, bob) == [403, 200]


async def test_pusher_is_unknown_when_a_branch_returns_to_a_known_commit(tmp_path: Path) -> None:
    async with some_deploys(tmp_path, text=GATED) as ci:
        ada, *_ = await people(ci.api)
        first = await ci.run_of(commit := await ci.push(by="bob"))
        await ci.run_of(await ci.push(by="bob"))
        await asyncio.to_thread(ci.forge.repositories[PATH].tree.git, "update-ref", "refs/heads/main", commit)
        again = await ci.run_of(commit)
        assert [bool((await waiting(ada, run["id"]))["unknown_starter"]) for run in (first, again)] == [False, True]


async def test_pushers_and_starter_cannot_approve_a_run_of_a_repository_schedule(tmp_path: Path) -> None:
    async with some_deploys(tmp_path, text=GATED) as ci:
        ada, bob, cy, dan = await people(ci.api)
        await ci.run_of(await ci.push(by="ada", files={".pistage/night.yaml": NIGHT}))
        await ci.run_of(await ci.push(by="bob"))
        _, run = await cy.call("POST", "/api/v1/schedules/shop%2Fprices%2Fnight/run")
        assert (await waiting(dan, run["id"]))["unknown_starter"] == ""
        assert await answers(run["id"], ada, bob, cy, dan) == [403, 403, 403, 200]


async def test_schedule_creator_cannot_approve_its_manual_run(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        ada, bob, cy, _ = await people(api)
        text = "name: Night\nimage: busybox\nrun: x\napprove: true\nschedule: '0 3 1 1 *'\n"
        assert (await ada.call("POST", "/api/v1/runs", data=text))[0] == 201
        _, run = await bob.call("POST", "/api/v1/schedules/Night/run")
        assert await answers(run["id"], ada, bob, cy) == [403, 403, 200]


async def test_downstream_run_learns_of_a_pusher_that_is_reported_later(tmp_path: Path) -> None:
    async def later() -> Any:
        return (await ci.api.call("GET", "/api/v1/runs?name=Later"))[1]["items"]

    async with some_deploys(tmp_path) as ci:
        ada, bob, cy, _ = await people(ci.api)
        text = f"name: Later\nimage: busybox\nrun: x\napprove: true\nafter: {PATH}/ci\n"
        assert (await bob.call("POST", "/api/v1/runs", data=text))[0] == 201
        _, moved = await untold(ci, "ada")
        await ci.given()
        [run] = await until(later, 120)
        assert (await waiting(ada, run["id"]))["unknown_starter"]
        ci.forge.repositories[PATH].history.append(moved)
        assert await answers(run["id"], ada, bob, cy) == [403, 403, 200]


@pytest.mark.parametrize("pusher", ["github-merge-queue[bot]", "robot"])
async def test_no_author_or_merger_of_a_batch_can_approve_its_push(tmp_path: Path, pusher: str) -> None:
    async def merged(request: web.Request) -> web.Response | None:
        pull = {"base": {"ref": "main"}, "merged_at": "2026-01-01T00:00:00Z"}
        closed = [
            pull | {"merge_commit_sha": earlier, "user": {"login": "dan"}},
            pull | {"merge_commit_sha": first, "user": {"login": "ada"}, "merged_by": {"login": "bob"}},
            pull | {"merge_commit_sha": last, "user": {"login": "cy"}},
        ]
        return of_commit(request, closed)

    async with some_deploys(tmp_path, text=GATED, is_polled=True) as ci:
        ada, bob, cy, dan = await people(ci.api)
        await a_user(ci.api, "robot", kind=UserKind.SERVICE)
        await ci.run_of(earlier := await ci.push(by=pusher))
        first, last = await push_batch(ci, pusher)
        run = await ci.run_of(last)
        ci.forge.interfere = merged
        assert await answers(run["id"], ada, bob, cy, dan) == [403, 403, 403, 200]


async def test_batch_that_replaces_commits_counts_its_own_authors(tmp_path: Path) -> None:
    async def merged(request: web.Request) -> web.Response | None:
        pull = {"base": {"ref": "main"}, "merged_at": "2026-01-01T00:00:00Z"}
        closed = [pull | {"merge_commit_sha": at, "user": {"login": by}} for at, by in ((first, "ada"), (gone, "bob"))]
        return of_commit(request, closed)

    async with some_deploys(tmp_path, text=GATED, is_polled=True) as ci:
        ada, bob, _, _ = await people(ci.api)
        await ci.run_of(gone := await ci.push(by="robot"))
        ci.forge.repositories[PATH].tree.git("update-ref", "refs/heads/main", f"{gone}^")
        first, last = await push_batch(ci, "robot")
        run = await ci.run_of(last)
        ci.forge.interfere = merged
        assert await answers(run["id"], ada, bob) == [403, 200]


def merges_of(*merges: tuple[str, str]) -> list[dict[str, Any]]:
    """Return closed pull requests to `main`, given the merge commit and the author of each."""
    pull = {"number": 1, "base": {"ref": "main"}, "merged_at": "2026-01-01T00:00:00Z"}
    return [pull | {"merge_commit_sha": commit, "user": {"login": author}} for commit, author in merges]


async def unreadable_merges(request: web.Request) -> web.Response | None:
    return web.json_response({}, status=403) if "/commits/" in request.path else None


async def strict_with_robot(ci: Deploys) -> list[Api]:
    await a_user(ci.api, "robot", kind=UserKind.SERVICE)
    users = await people(ci.api)
    await propose(ci.api, c.PutProject(name="default", is_strict=True, owner="cluster"))
    return users


@pytest.mark.parametrize("reported", [0, 1, 2])
async def test_service_account_batch_takes_two_approvers_unless_all_authors_are_known(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reported: int
) -> None:
    monkeypatch.setattr(limits, "PUSHER_WAIT_MS", 0)
    async with some_deploys(tmp_path, text=GATED, is_polled=True) as ci:
        ada, bob, *_ = await strict_with_robot(ci)
        ci.forge.interfere = unreadable_merges
        first, last = await push_batch(ci, "robot")
        run_id = (await ci.run_of(last))["id"]
        merge = Push(ref="refs/heads/main", after="", account=ForgeAccount(login="cy"), is_author=True)
        delivered = tuple(replace(merge, after=commit) for commit in (last, first)[:reported])
        await propose(ci.api, c.NotePushes(repository_id=ci.id, pushes=delivered))
        assert await answers(run_id, ada) == [200]
        [row] = (await ci.api.call("GET", "/api/v1/audit?action=runs.approve"))[1]["items"]
        assert ("whose pull requests it merged" in row["details"].get("unknown_starter", "")) == (reported < 2)
        assert (await decide(bob, run_id))[0] == (200 if reported < 2 else 409)
        assert await ci.given() == VALUE


@pytest.mark.by_day("", "robot")
@pytest.mark.parametrize("bot", ["robot", "queue[bot]", "project_7_bot_a1"])
@pytest.mark.parametrize("author", ["", "lovelace"])
async def test_push_of_a_bot_takes_two_approvers_without_a_known_author(tmp_path: Path, bot: str, author: str) -> None:
    async def merged(request: web.Request) -> web.Response | None:
        return of_commit(request, merges_of((commit, author)) if author else [])

    async with some_deploys(tmp_path, text=GATED) as ci:
        ada, bob, *_ = await people(ci.api)
        await a_user(ci.api, "robot", kind=UserKind.SERVICE)
        await propose(ci.api, c.LinkAccount(user="ada", provider=ci.forge.url, account_id="7"))
        run_id = (await ci.run_of(commit := await ci.push(by=bot)))["id"]
        ci.forge.interfere = merged
        assert await answers(run_id, ada, bob) == [200, 200]


async def test_service_account_push_is_stored_as_before_until_all_masters_are_upgraded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(versions, "NEWEST", versions.MERGE_AUTHORS_SINCE - 1)
    async with some_deploys(tmp_path, text=GATED) as ci:
        ada, *_ = await strict_with_robot(ci)
        run_id = (await ci.run_of(await ci.push(by="robot")))["id"]
        assert (await waiting(ada, run_id))["unknown_starter"] == ""
        async with ci.api.master.context.replica.reader.single() as snapshot:
            assert "are_authors_known" not in await snapshot.value("SELECT causes FROM run WHERE id = ?", (run_id,))


async def test_approval_waits_for_a_late_merge_of_a_service_account(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def merged(request: web.Request) -> web.Response | None:
        return web.json_response(next(lists, merges)) if "/commits/" in request.path else None

    monkeypatch.setattr(limits, "PUSHER_WAIT_MS", 3_600_000)
    monkeypatch.setattr(push_attribution, "_ASK_AGAIN_S", 0)
    async with some_deploys(tmp_path, text=GATED) as ci:
        ada, bob, *_ = await strict_with_robot(ci)
        run_id = (await ci.run_of(commit := await ci.push(by="robot")))["id"]
        lists, merges = iter([[], []]), merges_of((commit, "ada"))
        ci.forge.interfere = merged
        assert (await answers(run_id, ada, bob), await ci.given()) == ([403, 200], VALUE)


async def test_author_of_a_merge_that_had_no_run_cannot_approve_the_next_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def merged(request: web.Request) -> web.Response | None:
        return of_commit(request, merges_of((commit, "ada")))

    monkeypatch.setattr(limits, "PUSHER_WAIT_MS", 0)
    async with some_deploys(tmp_path, text=GATED) as ci:
        ada, bob, cy, _ = await strict_with_robot(ci)
        commit = await ci.push(by="robot", files={FILE: GATED.replace("on: push", "on: tag")})
        await ci.look()
        run_id = (await ci.run_of(await ci.push(by="bob", files={FILE: GATED})))["id"]
        ci.forge.interfere = merged
        assert (await answers(run_id, ada, bob, cy), await ci.given()) == ([403, 403, 200], VALUE)


async def push_batch(ci: Deploys, by: str) -> tuple[str, str]:
    """Move `main` over two commits, which the provider reports as one push."""
    commits = await ci.push(by=by), await ci.push(by=by)
    history = ci.forge.repositories[PATH].history
    history[-2:] = [replace(history[-1], before=history[-2].before)]
    return commits


async def test_starter_is_unknown_if_a_push_has_too_many_commits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "PUSH_COMMITS_MAX", 1)
    async with some_deploys(tmp_path, text=GATED, is_polled=True) as ci:
        ada, *_ = await people(ci.api)
        run = await ci.run_of((await push_batch(ci, "ada"))[1])
        assert (await waiting(ada, run["id"]))["unknown_starter"] == "it is not known who pushed"
        run = await ci.run_of(await ci.push(by="ada"))
        assert (await waiting(ada, run["id"]))["unknown_starter"] == ""


async def test_pusher_can_approve_a_rollback_that_another_user_asked_for(tmp_path: Path) -> None:
    async with some_deploys(tmp_path, text=GATED + "deploys: production\n") as ci:
        ada, bob, cy, _ = await people(ci.api)
        run_id = (await ci.run_of(await ci.push(by="ada")))["id"]
        assert await answers(run_id, ada, bob) == [403, 200]
        assert await ci.given() == VALUE
        await ci.api.ended(run_id)
        await propose(
            ci.api, c.RetryRun(run_id=(back := wire.new_id()), retry_of=run_id, owner="bob", rolls_back="production")
        )
        assert (await waiting(ada, back))["unknown_starter"] == ""
        await ci.api.call("POST", f"/api/v1/runs/{back}/cancel")
        _, again = await cy.call("POST", f"/api/v1/runs/{back}/retry", json={})
        assert await answers(again["id"], ada) == [200]


async def test_merge_without_its_commit_never_counts_as_a_direct_push(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "PUSHER_WAIT_MS", 0)

    async def merged(request: web.Request) -> web.Response | None:
        closed = merges_of((first, "cy"), (last, "ada"))
        del closed[1]["merge_commit_sha"]
        return of_commit(request, closed)

    async with some_deploys(tmp_path, text=GATED, is_polled=True) as ci:
        ada, bob, cy, _ = await strict_with_robot(ci)
        ci.forge.interfere = unreadable_merges
        first, last = await push_batch(ci, "robot")
        run_id = (await ci.run_of(last))["id"]
        ci.forge.interfere = merged
        assert await answers(run_id, cy, ada, bob) == [403, 200, 200]  # the second approval is needed


@pytest.mark.parametrize("kind", [FakeGitHub, FakeGitHubForApp])
async def test_github_requests_name_their_api_version_and_its_retirement_is_explained(
    tmp_path: Path, kind: type[FakeGitHub]
) -> None:
    named: set[str | None] = set()

    async def note(request: web.Request) -> None:
        named.add(request.headers.get("X-GitHub-Api-Version"))

    async with some_deploys(tmp_path, kind) as ci:
        ci.forge.interfere = note
        await ci.run_of(await ci.push(by="ada"))
        assert named == {"2022-11-28"}
        ci.forge.version = "2026-03-10"
        status, refusal = await ci.api.call("PUT", "/api/v1/forges/other", json=ci.forge.body)
        assert status == 409 and "upgrade Pistage" in refusal["hint"], refusal


@pytest.mark.parametrize(
    ("by", "approved_by", "takes_two"),
    [("role:runner", [], True), ("ada", [], False), ("role:runner", ["ada"], False), ("ada", ["role:runner"], True)],
)
async def test_pusher_with_another_login_approves_alone_only_if_the_rule_names_one_user(
    tmp_path: Path, by: str, approved_by: list[str], takes_two: bool
) -> None:
    async with some_deploys(tmp_path, text=f"{DEPLOY}approve: {{by: ['{by}']}}\n") as ci:
        ada, *_ = await people(ci.api)
        await ci.set_secret(approved_by=approved_by)
        run_id = (await ci.run_of(await ci.push(by="lovelace")))["id"]
        link = f"user link NAME --forge {ci.forge.url} --id {ci.forge.repositories[PATH].history[-1].account_id}"
        assert (link in (await waiting(ada, run_id))["reason"]) == takes_two
        assert bool((await decide(ada, run_id))[1]["awaits_approval"]) == takes_two
        assert ("its only approver" in str(await ci.api.call("GET", "/api/v1/strictness"))) == (approved_by == ["ada"])


@pytest.mark.parametrize("is_strict", [False, True])
@pytest.mark.parametrize("is_waived", [False, True])
async def test_linked_approver_or_a_waiver_saves_the_second_approval_outside_strict_projects(
    tmp_path: Path, is_waived: bool, is_strict: bool
) -> None:
    async with some_deploys(tmp_path, text=GATED) as ci:
        assert "the cluster token" in str(await ci.api.call("GET", "/api/v1/strictness"))
        ada, *_ = await people(ci.api)
        await propose(ci.api, c.PutProject(name="default", is_strict=is_strict, owner="cluster"))
        run_id = (await ci.run_of(await ci.push(by="stranger")))["id"]
        assert await answers(run_id, ada) == [200]
        if is_waived:
            await add_repository(ci.api, PATH, waive_second_approval=True)
        else:
            await propose(ci.api, c.LinkAccount(user="ada", provider=ci.forge.url, account_id="7"))
        assert bool((await decide(ada, run_id))[1]["awaits_approval"]) == is_strict
        assert ("is waived" in str(await ci.api.call("GET", "/api/v1/strictness"))) == is_waived


@pytest.mark.parametrize("version", [6, 7])
async def test_hidden_pusher_takes_two_approvers_once_all_masters_are_upgraded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, version: int
) -> None:
    monkeypatch.setattr(versions, "NEWEST", version)
    async with some_deploys(tmp_path, text=GATED) as ci:
        ada, bob, *_ = await people(ci.api)
        await propose(ci.api, c.LinkAccount(user="ada", provider=ci.forge.url, account_id="7"))
        assert await answers((await untold(ci, "ada"))[0], ada, bob) == [200, 409 if version == 6 else 200]


def test_email_address_is_read_from_the_pusher_of_a_github_delivery() -> None:
    sent = {"sender": {"login": "lovelace", "id": 7}, "pusher": {"name": "lovelace", "email": "ada@example.org"}}
    assert ForgePayload.model_validate(sent).account == ForgeAccount(login="lovelace", id="7", email="ada@example.org")


async def test_runs_keep_their_pushers_when_the_provider_moves_and_moves_back(tmp_path: Path) -> None:
    async with some_deploys(tmp_path, text=GATED) as ci:
        ada, bob, cy, _ = await people(ci.api)
        run_id = (await ci.run_of(await ci.push(by="nickname")))["id"]
        await waiting(ada, run_id)
        async with ci.api.master.context.replica.reader.single() as snapshot:
            account_id = await snapshot.value(
                "SELECT json_extract(causes, '$.accounts[0].id') FROM run ORDER BY id DESC"
            )
        await propose(ci.api, c.LinkAccount(user="ada", provider=ci.forge.url, account_id=account_id))
        before = (await ci.api.master.context.remotes.load_forge("default", "git")).settings
        for url in (before.url.replace("127.0.0.1", "localhost"), before.url):
            forge = replace_fields(before, url=url)
            await propose(ci.api, c.PutForge(project="default", owner="admin", name="git", forge=forge, is_move=True))
            assert (await waiting(ada, run_id))["unknown_starter"] == ""
            assert await answers(run_id, ada) == [403]
            await decide(bob, run_id, reject=True)
            run_id = (await cy.call("POST", f"/api/v1/runs/{run_id}/retry", json={}))[1]["id"]
            assert (await waiting(ada, run_id))["unknown_starter"] == ""
            assert await answers(run_id, ada) == [403]
