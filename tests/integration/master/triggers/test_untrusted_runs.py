"""Tests of untrusted runs, which an external contributor may have caused, with a real master.

An untrusted run shares no mutable state with trusted runs, and stays untrusted however it is repeated.
"""

from collections.abc import AsyncIterator
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from pistage import wire
from pistage.core.features import Feature
from tests.support.chaos.cluster import until
from tests.support.master.fakes import HELLO_YAML, Api, a_master, an_agent
from tests.support.master.files.caches import swap_cache
from tests.support.master.triggers.deliveries import put, send

GROUPED = "name: CI\nimage: busybox\nrun: x\npriority: 900\nconcurrency: {group: main, overflow: cancel-old}\n"
CACHED = "name: CI\nimage: busybox\nretry: 0\nrun: x\ncache: {paths: [tools], key: k}\n"
_DELIVERIES = count()


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Api]:
    async with a_master(tmp_path) as api:
        yield api


async def of_fork(api: Api, text: str, pull_request: int | None = None) -> dict[str, Any]:
    await put(api, definition=text, inputs={}, untrusted=True)
    payload = {"pull_request": {"id": pull_request}, "number": next(_DELIVERIES)}
    status, answer = await send(api, payload, **{"X-GitHub-Event": "pull_request"})
    assert status == 201, answer
    return await api.run(answer["run"]["id"])


async def states(api: Api, *runs: dict[str, Any]) -> list[str]:
    return [(await api.run(run["id"]))["state"] for run in runs]


async def test_untrusted_run_cancels_only_runs_of_the_same_pull_request(api: Api) -> None:
    trusted = await api.submit(GROUPED)
    others = [await of_fork(api, GROUPED, number) for number in (1, None, None, 2)]
    assert await states(api, trusted, *others) == ["queued"] * 5
    newer = await of_fork(api, GROUPED, 2)
    assert await states(api, trusted, *others, newer) == [*["queued"] * 4, "cancelled", "queued"]
    _, again = await api.call("POST", f"/api/v1/runs/{others[-1]['id']}/retry")
    assert await states(api, trusted, others[0], newer, again) == ["queued", "queued", "cancelled", "queued"]
    assert [run["priority"] for run in (trusted, newer, again)] == [900, 0, 0]
    assert again["concurrency"]["group"] == "main"


async def test_untrusted_run_does_not_get_the_queue_priority(api: Api) -> None:
    await api.call("PUT", "/api/v1/queues/urgent", json={"priority": 100})
    await of_fork(api, f"{HELLO_YAML}queue: urgent\n")
    trusted = await api.submit(f"{HELLO_YAML}priority: 50\n")
    async with an_agent(api) as (agent, _):
        assert (await agent.receive(wire.Assign)).run_id == trusted["id"]


async def test_agent_can_refuse_untrusted_runs(api: Api) -> None:
    async with an_agent(api, refuses_untrusted=True) as (guarded, _):
        fork, trusted = await of_fork(api, HELLO_YAML), await api.submit(HELLO_YAML)
        assert (await guarded.receive(wire.Assign)).run_id == trusted["id"]
        _, why = await api.call("GET", f"/api/v1/runs/{fork['id']}/why")
        assert "takes no untrusted runs" in str(why)
        async with an_agent(api) as (other, _):
            assert (await other.receive(wire.Assign)).run_id == fork["id"]


async def test_untrusted_run_mounts_persistent_volumes_read_only(api: Api) -> None:
    text = f"{HELLO_YAML}volumes: [{{name: deps, external: true}}, 'deps:/deps', '/srv:/srv', 'own:/own']\n"
    async with an_agent(api) as (agent, _):
        for make, read_only in ((of_fork, {"/deps", "/srv"}), (Api.submit, set())):
            await make(api, text)
            [context] = (await agent.receive(wire.Assign)).task.contexts
            assert {mount.target for mount in context.mounts if mount.is_read_only} == read_only


async def test_resubmitted_untrusted_source_stays_untrusted(api: Api) -> None:
    _, source = await api.call("GET", f"/api/v1/runs/{(await of_fork(api, HELLO_YAML))['id']}/source")
    for text in (source["definition"], f"{HELLO_YAML}schedule: '0 0 1 1 *'\n"):
        body = {"definition": text, "untrusted": source["untrusted"]}
        assert (await api.call("POST", "/api/v1/runs", json=body))[1]["is_untrusted"]
    assert (await api.call("GET", "/api/v1/schedules"))[1]["items"] == []


async def test_failed_run_of_an_untrusted_delivery_is_untrusted(api: Api) -> None:
    await put(api, untrusted={"fork": True})
    assert (await send(api, {"fork": True}))[0] == 422
    [refused] = (await api.call("GET", "/api/v1/runs"))[1]["items"]
    assert (refused["state"], refused["is_untrusted"]) == ("failed", True)


async def test_untrusted_runs_read_the_trusted_cache_but_write_their_own(api: Api) -> None:
    names: dict[str, str] = {}
    async with an_agent(api, features=tuple(Feature)) as (agent, _):
        await api.submit(CACHED)
        assert await swap_cache(api, agent, "trusted", names) is None
        for pull_request, found in ((1, "trusted"), (2, "trusted"), (1, "of 1"), (None, "trusted"), (None, "trusted")):
            await of_fork(api, CACHED, pull_request)
            assert await swap_cache(api, agent, f"of {pull_request}", names) == found
        await api.submit(CACHED)
        assert await swap_cache(api, agent, "trusted", names) == "trusted"
    first = (await api.call("GET", "/api/v1/caches", params={"limit": 2}))[1]
    assert [one["stranger"] for one in first["items"]] == [None, "pull request 1 of build"]
    assert len((await api.call("GET", "/api/v1/caches", params={"cursor": first["next"]}))[1]["items"]) == 3
    assert (await api.call("GET", "/api/v1/caches?cursor=x"))[0] == 400
    assert (await api.call("DELETE", "/api/v1/caches/CI?key=other"))[0] == 404
    assert await api.call("DELETE", "/api/v1/caches/CI?key=k") == (200, {"removed": 5})


async def test_only_a_registered_action_can_change_its_own_caches(api: Api) -> None:
    action, names = CACHED.replace("CI", "Release") + "secrets: {KEY: key}\n", {}
    await api.call("PUT", "/api/v1/actions/Release", data=action.encode())
    by_dep = "name: CI\nuses: {main: [{dep: Release}]}\n"
    shared = "name: CI\nuses: {main: [{dep: Release}, {run: x}]}\n"
    async with an_agent(api, features=tuple(Feature)) as (agent, _):
        for own, others in ((action, [CACHED.replace("CI", "Release")]), (by_dep, [CACHED, shared])):
            await api.submit(own)
            await swap_cache(api, agent, "own", names)
            for text in others:
                await api.submit(text)
                assert await swap_cache(api, agent, "foreign", names) != "own"
            await api.submit(own)
            assert await swap_cache(api, agent, "own", names) == "own"
        await api.call("POST", "/api/v1/runs", json={"action": "Release", "mounts": [{"source": "/a", "target": "/b"}]})
        assert [step.cache for step in (await agent.receive(wire.Assign)).task.steps()] == [None]


async def test_untrusted_runs_count_separately_in_statistics_and_retention(api: Api) -> None:
    async def numbers(path: str, key: str) -> list[int]:
        return [run["number"] for run in (await api.call("GET", f"/api/v1/{path}"))[1][key]]

    runs = [await of_fork(api, HELLO_YAML)]
    assert await numbers("statistics/Hello", "runs") == [1]
    runs += [await api.submit(HELLO_YAML), await of_fork(api, HELLO_YAML), await of_fork(api, HELLO_YAML)]
    assert await numbers("statistics/Hello", "runs") == [2]
    for run in runs:
        await api.call("POST", f"/api/v1/runs/{run['id']}/cancel")
    await api.call("PUT", "/api/v1/retention/Hello", json={"runs_max": 1, "history_runs_max": 2})
    await until(lambda: numbers("runs", "items"), 60, is_there=lambda left: left == [4, 3, 2])
    await until(lambda: api.run(runs[2]["id"]), 60, is_there=lambda run: run["output_dropped_at"])
    assert (await api.run(runs[1]["id"]))["output_dropped_at"] is None


async def test_untrusted_call_of_an_action_is_rejected_with_a_hint(api: Api) -> None:
    await api.call("PUT", "/api/v1/actions/Hello", data=HELLO_YAML)
    body = {"definition": "name: CI\ndep: Hello\n", "untrusted": True}
    status, said = await api.call("POST", "/api/v1/runs", json=body)
    assert (status, "--untrusted" in str(said)) == (422, True)
    assert (await api.call("POST", "/api/v1/runs", json={"action": "Hello", "untrusted": True}))[0] == 201
