"""Tasks that need a removed artifact: a retry rebuilds the artifact, and a waiting task fails with its name.

Uses a fake agent.
"""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from pistage import wire
from pistage.core import commands as c
from pistage.core.features import Feature
from tests.support.master.fakes import Api, FakeAgent, a_master, an_agent

SITE = """
name: Site
image: busybox
retry: 0
uses:
  build: {%s artifacts: {site: site/}, run: x}
  other: {run: x}
  deploy: {needs: [build, other], files: {./: build.site}, when: %s, run: x}
"""
Cluster = tuple[Api, FakeAgent]


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    async with a_master(tmp_path) as api, an_agent(api, features=tuple(Feature)) as (agent, _):
        yield api, agent


async def next_tasks(agent: FakeAgent, count: int) -> dict[str, wire.Assign]:
    assigns = [await agent.receive(wire.Assign) for _ in range(count)]
    return {assign.task.name: assign for assign in assigns}


async def end(agent: FakeAgent, assign: wire.Assign, *, exit_code: int = 0) -> None:
    """Finish an attempt. If it succeeds, also report its artifact."""
    await agent.accept(assign)
    if assign.task.artifacts and not exit_code:
        about = {"at": 1, "attempt_id": assign.attempt_id, "fence": assign.fence}
        await agent.report(c.ArtifactStored(**about, name="site", bundle="ab" * 32, files=1, size=1))
    await agent.finish(assign, exit_code=exit_code)


async def remove(api: Api, run: dict[str, Any], task: str, query: str = "") -> None:
    assert (await api.call("DELETE", f"/api/v1/runs/{run['id']}/artifacts/{task}/site{query}"))[0] == 204


async def tasks_with_artifacts(api: Api, *runs: dict[str, Any]) -> list[list[str]]:
    pages = [(await api.call("GET", f"/api/v1/runs/{run['id']}/artifacts"))[1] for run in runs]
    return [[one["task"] for one in page["items"]] for page in pages]


async def test_artifact_that_a_retry_shares_is_removed_only_for_all_runs(cluster: Cluster) -> None:
    api, agent = cluster
    first = await api.submit(SITE % ("matrix: {os: [a, b]},", "success"))
    for assign in (await next_tasks(agent, 3)).values():
        await end(agent, assign)
    await end(agent, await agent.receive(wire.Assign), exit_code=1)
    await api.ended(first["id"])
    await remove(api, first, "build:b")  # so that the retry stores its own
    _, retry = await api.call("POST", f"/api/v1/runs/{first['id']}/retry", json={"failed": True})
    await end(agent, (await next_tasks(agent, 1))["build:b"])
    await end(agent, (await next_tasks(agent, 1))["deploy"])
    await api.ended(retry["id"])
    for run, other in ((retry, "Site#1"), (first, "Site#2")):
        status, refusal = await api.call("DELETE", f"/api/v1/runs/{run['id']}/artifacts/build:a/site")
        assert (status, refusal["detail"]) == (
            409,
            f"this run shares the artifact with {other}, which would lose it too",
        )
        assert refusal["hint"].endswith(f"pistage artifact rm --all-runs {run['id']} build:a/site")
    await remove(api, retry, "build:b")
    assert await tasks_with_artifacts(api, first, retry) == [["build:a"], ["build:a"]]
    await remove(api, retry, "build:a", "?all_runs=1")
    assert await tasks_with_artifacts(api, first, retry) == [[], []]


@pytest.mark.parametrize(("matrix", "legs"), [("", ["build"]), ("matrix: {os: [a, b]},", ["build:a", "build:b"])])
@pytest.mark.parametrize("how", [{"failed": True}, {"from": "deploy"}])
async def test_retry_reruns_only_tasks_whose_artifacts_were_removed(
    cluster: Cluster, matrix: str, legs: list[str], how: dict[str, Any]
) -> None:
    api, agent = cluster
    first = await api.submit(SITE % (matrix, "success"))
    for assign in (await next_tasks(agent, len(legs) + 1)).values():
        await end(agent, assign)
    await end(agent, await agent.receive(wire.Assign), exit_code=1)
    await api.ended(first["id"])
    # The task is carried over by two retries; its artifact is removed before the second.
    _, second = await api.call("POST", f"/api/v1/runs/{first['id']}/retry", json=how)
    await end(agent, (await next_tasks(agent, 1))["deploy"], exit_code=1)
    await api.ended(second["id"])
    await remove(api, first, legs[-1], "?all_runs=1")
    _, third = await api.call("POST", f"/api/v1/runs/{second['id']}/retry", json=how)
    assert {task["name"] for task in third["tasks"] if task["kept_from"]} == {"other", *legs[:-1]}
    await end(agent, (await next_tasks(agent, 1))[legs[-1]])
    deploy = (await next_tasks(agent, 1))["deploy"]
    assert [files.directory for files in deploy.files] == (["a", "b"] if matrix else ["."])


async def test_waiting_task_fails_if_its_artifact_is_removed(cluster: Cluster) -> None:
    api, agent = cluster
    run = await api.submit(SITE % ("", "success"))
    tasks = await next_tasks(agent, 2)
    await end(agent, tasks["build"])
    await remove(api, run, "build")
    await end(agent, tasks["other"])
    deploy = (await api.ended(run["id"]))["tasks"][-1]
    assert deploy["state"] == "failed"
    assert "the artifact site of build has been removed" in deploy["reason"]


async def test_artifact_that_was_never_produced_does_not_fail_the_task(cluster: Cluster) -> None:
    api, agent = cluster
    await api.submit(SITE % ("", "always"))
    for assign in (await next_tasks(agent, 2)).values():
        await end(agent, assign, exit_code=1)
    assert (await next_tasks(agent, 1))["deploy"].files == ()
