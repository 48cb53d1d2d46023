"""Tests of the API that reports the CI status of a Git repository, on a real master.

It shows the runs of branches, tags and pull requests (refs), webhook deliveries, and status badges. A run's Git context
is its repository, ref, commit and event.
"""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import aiohttp
import pytest

from pistage import wire
from pistage.cli.screen.stdio import state_of
from pistage.core import commands as c
from pistage.core.model import State
from pistage.core.plans.git import GitEvent, GitFacts
from pistage.core.repositories.settings import Forge, ForgeKind
from pistage.master.api.repositories.badges import badge_image
from pistage.master.state.queries.repositories import repository_queries
from tests.support.master.fakes import HELLO_YAML, Api, a_master, an_agent
from tests.support.master.holds import mark_debugged
from tests.support.master.repositories import NAME, a_pull_request, a_push, a_repository, a_run_of
from tests.support.master.secrets.secret_requests import FEATURES
from tests.support.master.users import a_project, propose

PRICES = "/api/v1/repositories/shop%2Fprices"
NEXT = "c" * 40


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Api]:
    """Start a master with a repository and no agents, so that runs stay queued."""
    async with a_master(tmp_path) as api:
        await a_repository(api)
        yield api


async def read(api: Api, path: str) -> Any:
    status, said = await api.call("GET", path)
    assert status == 200, said
    return said


async def ids_of(api: Api, query: str) -> list[str]:
    return [run["id"] for run in (await read(api, f"/api/v1/runs?{query}"))["items"]]


async def queued(api: Api, git: GitFacts) -> str:
    return await a_run_of(api, git, HELLO_YAML)


async def cancelled(api: Api, git: GitFacts) -> str:
    run_id = await queued(api, git)
    await api.call("POST", f"/api/v1/runs/{run_id}/cancel")
    return run_id


async def move(api: Api, *moves: c.HeadMove) -> None:
    async with api.master.context.replica.reader.snapshot() as snapshot:
        repository = await repository_queries.named(snapshot, "default", NAME)
    await propose(api, c.MoveHeads(repository_id=repository.id, fence=repository.fence, cause="a poll", moves=moves))


async def test_run_shows_its_git_context_with_only_http_links(api: Api) -> None:
    fork = a_pull_request(7, is_fork=True)
    about = replace(fork.pull_request, url="javascript:alert(1)")
    run = await api.run(await queued(api, replace(fork, pull_request=about, commit_url="https://git.test/c/b")))
    git = run["git"]
    assert (git["ref"], git["branch"], git["message"], git["author"]) == ("refs/pull/7", "", "Round prices", "Ada")
    assert (git["commit_url"], git["pull_request"]["url"]) == ("https://git.test/c/b", "")
    assert run["started_by"]["kind"] == "repository"
    assert (await read(api, "/api/v1/runs"))["items"][0]["git"] | {"message": git["subject"]} == git
    assert (await api.submit())["git"] is None


async def test_resubmitted_fork_run_is_untrusted_and_has_no_git_context(api: Api) -> None:
    source = await read(api, f"/api/v1/runs/{await queued(api, a_pull_request(is_fork=True))}/source")
    assert source["git"]["commit"] == "b" * 40
    sent = {key: source[key] for key in ("definition", "with", "untrusted")}
    status, again = await api.call("POST", "/api/v1/runs", json=sent)
    assert (status, again["is_untrusted"], again["git"]) == (201, True, None)


async def test_runs_can_be_filtered_by_git_context(api: Api) -> None:
    await a_repository(api, "tools")
    main, other = await queued(api, a_push()), await queued(api, a_push(commit=NEXT, repository="tools"))
    tag = await cancelled(api, a_push("", event=GitEvent.TAG, tag="main"))
    fork = await queued(api, a_pull_request(2, is_fork=True, branch="main"))
    topic = await queued(api, a_push("topic", "d" * 40, pull_request=a_pull_request(3).pull_request))
    await api.submit(HELLO_YAML.replace("Hello", f"{NAME}/Hello"))
    _, retry = await api.call("POST", f"/api/v1/runs/{tag}/retry")
    expected = {
        f"repository={NAME}": {main, tag, fork, topic, retry["id"]},
        "branch=main": {main, other},
        "branch=main&repository=tools": {other},
        "branch=main&event=schedule": set(),
        "tag=main": {tag, retry["id"]},
        "tag=main&state=cancelled&name_part=hello": {tag},
        "commit=AAAA": {main, tag, retry["id"]},
        "commit=aaaa&event=push,pull_request": {main},
        "pull_request=3": {topic},
        "event=pull_request": {fork},
        "started_by=repository&repository=tools": {other},
    }
    for query, ids in expected.items():
        assert await ids_of(api, query) == sorted(ids, reverse=True), query
    newest, *older = await ids_of(api, f"repository={NAME}")
    assert await ids_of(api, f"repository={NAME}&cursor={newest}&limit=2") == older[:2]
    for wrong in ("commit=ab", "commit=main", "pull_request=x", "event=merge", "branch=a&tag=b"):
        assert (await api.call("GET", f"/api/v1/runs?{wrong}"))[1]["code"] == "usage", wrong


async def test_branch_shows_the_newest_run_of_each_current_pipeline_file(api: Api) -> None:
    async def shown() -> tuple[str, list[str]]:
        [one] = (await read(api, "/api/v1/repositories"))["items"]
        return one["head"]["state"], [run["id"] for run in one["head"]["runs"]]

    old, docs = await cancelled(api, a_push()), await queued(api, a_push(file=".pistage/docs.yaml"))
    newest = await cancelled(api, a_push(commit=NEXT))
    await api.call("POST", f"/api/v1/runs/{old}/retry")
    await queued(api, a_pull_request(is_fork=True, branch="main"))
    assert await shown() == ("queued", [newest, docs])
    await move(api, c.HeadMove(ref="refs/heads/main", before=NEXT, after=NEXT, files=(".pistage/ci.yaml",)))
    assert await shown() == ("cancelled", [newest])


async def test_branch_without_runs_refers_to_its_pull_request(api: Api) -> None:
    async def shown() -> tuple[str | None, str]:
        (head,) = (one for one in (await read(api, f"{PRICES}/heads"))["items"] if one["name"] == "topic")
        return head["state"], head["summary"]

    await move(api, c.HeadMove(ref="refs/heads/topic", before="", after=NEXT))
    fork = await queued(api, a_pull_request(3, NEXT, is_fork=True))
    assert await shown() == (None, "no runs")
    run_id = await queued(api, a_pull_request(4, NEXT))
    assert await shown() == (None, "see pull request #4")
    await api.call("POST", f"/api/v1/runs/{fork}/cancel")
    async with an_agent(api, **FEATURES) as (agent, _):
        await agent.accept(assign := await agent.receive(wire.Assign))
        await agent.finish(assign, exit_code=1)
        await api.ended(run_id)
    assert await shown() == (None, "failed in pull request #4")


async def test_scheduled_run_does_not_hide_the_push_run(api: Api) -> None:
    pushed = await cancelled(api, a_push())
    await queued(api, a_push(event=GitEvent.SCHEDULE))
    (head,) = (await read(api, "/api/v1/repositories/shop%2Fprices/heads"))["items"]
    assert [run["id"] for run in head["runs"]] == [pushed]


async def test_recreated_repository_inherits_no_runs(api: Api) -> None:
    await queued(api, a_push())
    await propose(api, c.DeleteRepository(project="default", name=NAME))
    await a_repository(api)
    await move(api, c.HeadMove(ref="refs/heads/main", before="", after=NEXT))
    assert (await read(api, PRICES))["head"]["runs"] == []


async def test_refs_are_filtered_by_kind_and_paginated(api: Api) -> None:
    await move(api, *(c.HeadMove(ref=f"refs/tags/v{number}", before="", after=NEXT) for number in range(3)))
    run_id = await queued(api, a_pull_request(4))
    [pull] = (await read(api, f"{PRICES}/heads?kind=pull_request"))["items"]
    assert (pull["name"], pull["pull_request"]["title"], pull["runs"][0]["id"]) == ("4", "A topic", run_id)
    first = await read(api, f"{PRICES}/heads?kind=tag&limit=2")
    second = await read(api, f"{PRICES}/heads?kind=tag&limit=2&cursor={first['next']}")
    assert [one["name"] for one in first["items"] + second["items"]] == ["v0", "v1", "v2"]
    assert (second["next"], second["items"][0]["state"]) == (None, None)
    refused = {f"{PRICES}/heads?kind=x": 400, f"{PRICES}/heads?cursor=x": 400, f"{PRICES}?branch=x": 404}
    assert {path: (await api.call("GET", path))[0] for path in refused} == refused


async def test_delivery_lists_its_runs_or_the_reason_for_having_none(api: Api) -> None:
    await api.call("DELETE", f"/api/v1/runs/{await cancelled(api, a_push())}")
    run_id = await queued(api, a_push("topic"))
    await move(api, c.HeadMove(ref="refs/heads/main", before="a" * 40, after=NEXT, reason="[skip ci]"))
    first = await read(api, f"{PRICES}/deliveries?limit=2")
    found = first["items"] + (await read(api, f"{PRICES}/deliveries?cursor={first['next']}"))["items"]
    assert [(one["name"], [run["id"] for run in one["runs"]], one["reason"]) for one in found] == [
        ("main", [], "[skip ci]"),
        ("topic", [run_id], ""),
        ("main", [], "its runs were removed"),
    ]


async def test_failure_to_post_a_commit_status_is_shown_until_the_ref_moves(api: Api) -> None:
    forge = Forge(kind=ForgeKind.GITEA, url="http://127.0.0.1:0")  # nothing listens there
    await propose(api, c.PutForge(project="default", owner="cluster", name="git", forge=forge))
    await a_repository(api, forge="git", path=NAME)
    run_id = await queued(api, a_push())

    async def unposted() -> Any:
        # Overwrites the result of the leader's own attempt.
        await propose(api, c.RecordStatus(run_id=run_id, problem="refused", is_final=True))
        return (await read(api, PRICES))["unposted"]

    async with asyncio.timeout(60):
        while not (found := await unposted()):
            pass
    assert [(one["run"], one["context"]) for one in found] == [(run_id, "Pistage/ci")]
    await move(api, c.HeadMove(ref="refs/heads/main", before="a" * 40, after=NEXT))
    assert await unposted() == []


async def test_badge_needs_its_branch_key_unless_the_project_is_public(api: Api) -> None:
    await cancelled(api, a_push())
    await queued(api, a_push("topic"))
    await queued(api, a_pull_request(is_fork=True, branch="main"))
    await api.submit(HELLO_YAML.replace("Hello", f"{NAME}/Hello"))
    path = (await read(api, PRICES))["head"]["badge"]["path"]
    async with aiohttp.ClientSession() as session:
        anybody = Api(session, api.url)
        assert "pistage: cancelled" in await read(anybody, path)
        assert "ci: cancelled" in await read(anybody, f"{path}&file=ci.yaml")
        assert "pistage: no runs" in await read(anybody, f"{path}&file=other")
        async with session.get(api.url + path) as answer:
            assert (answer.content_type, answer.headers["Cache-Control"]) == ("image/svg+xml", "no-cache, max-age=0")
            assert (await anybody.call("GET", path, headers={"If-None-Match": answer.headers["ETag"]}))[0] == 304
        bare = path.partition("?")[0]
        closed = [bare, f"{bare}?key=é", path.replace("main", "topic"), f"{path}&project=none", "/badges/none.svg"]
        answers = [await anybody.call("GET", one) for one in closed]
        assert {(status, said["detail"]) for status, said in answers} == {(404, "there is no such badge")}
        await a_project(api, "default", is_public=True)
        assert "pistage: queued" in await read(anybody, f"{bare}?branch=topic")
    assert "key" not in (await read(api, PRICES))["head"]["badge"]["path"]


async def test_badge_and_run_list_show_that_a_successful_run_was_debugged(api: Api) -> None:
    async with an_agent(api, **FEATURES) as (agent, _):
        await queued(api, a_push())
        await agent.accept(assign := await agent.receive(wire.Assign))
        await mark_debugged(api, agent, assign)
        await agent.finish(assign)
        await api.ended(assign.run_id)
    head = (await read(api, PRICES))["head"]
    assert "pistage: succeeded (debugged)" in await read(api, head["badge"]["path"])
    assert state_of(head["runs"][0]) == "succeeded (debugged)"


def test_badge_label_is_escaped() -> None:
    image = ElementTree.fromstring(badge_image('<script>&\x00"', State.FAILED))
    assert [one.text for one in image.iter("{http://www.w3.org/2000/svg}text")] == ['<script>&"', "failed"]
