"""Pipelines have the same result alone, called, and called twice, on real agents of two runtimes."""

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from pistage.predefined import predefined_actions
from tests.support.calls.documents import document_of
from tests.support.manual_pipelines import ACTIONS, DEFINITIONS
from tests.support.paths import ROOT
from tests.support.placement.clusters import PlacementCluster, a_placement_cluster
from tests.support.placement.pipelines import SECRETS, building, generated_pipeline, reading
from tests.support.releases.pipelines import GeneratedCase

pytestmark = [pytest.mark.engine, pytest.mark.root]
by_night = pytest.mark.nightly(__file__)

LIST = {"run": 'seq 2 >"$PISTAGE_OUTPUTS/all"', "outputs": {"all": {"type": "list"}}}
ITEM = {"n": "{{ .matrix.n }}"}
EACH = {"needs": "list", "matrix": {"n": "{{ .needs.list.outputs.all }}"}, "call": "Callee", "with": ITEM}


@asynccontextmanager
async def a_cluster(directory: Path, *runtimes: str) -> AsyncIterator[PlacementCluster]:
    async with a_placement_cluster(directory) as cluster:
        for runtime in runtimes or ("docker", "oci"):
            await cluster.add_agent(runtime, runtime)
        for name, value in SECRETS.items():
            await cluster.client.put_secret(name, {"value": value})
        yield cluster


def part_of(result: dict[str, Any], call: str) -> dict[str, Any]:
    """Return the tasks of one call, with the names that they have alone."""
    return {key.replace(call, "", 1): value for key, value in result.items() if key.startswith(f"task {call}")}


def files_of(result: dict[str, Any]) -> list[tuple[str, bytes]]:
    """Return the names and contents of all files. Their directories depend on how many artifacts a run has."""
    return sorted((Path(key[5:]).name, value) for key, value in result.items() if key.startswith("file "))


async def check_calls(cluster: PlacementCluster, document: dict[str, Any]) -> None:
    """Compare a run with one call, and with two: as items that are made during the run, if it has no such items."""
    # A call refuses a limit on runs, and a trigger would start more of them.
    own = {key: value for key, value in document.items() if key not in {"concurrency", "schedule", "crontab", "after"}}
    await cluster.client.put_action("Callee", text := json.dumps(own | {"name": "Callee"}))
    alone, once = await cluster.result_of(await cluster.run(text)), {"call": "Callee"}
    is_static = '"call"' in text or '"deploys"' in text or "inputs" in own  # which would refuse the item
    twice = {"each:1": once, "each:2": once} if is_static else {"list": LIST, "each": EACH}
    for tasks, calls in (({"once": once}, ["once/"]), (twice, ["each:1/", "each:2/"])):
        result = await cluster.result_of(await cluster.run({"name": "Caller", "tasks": tasks}))
        assert files_of(result) == sorted(files_of(alone) * len(calls)), document.get("name")
        assert result["state"] == alone["state"], document.get("name")
        assert [part_of(result, call) for call in calls] == [part_of(alone, "")] * len(calls), document.get("name")


@pytest.mark.parametrize("runtime", ["docker", "oci"])
async def test_items_on_one_agent_do_not_mix_their_data(tmp_path: Path, runtime: str) -> None:
    load = {"needs": "extract", "run": "cp /stage/rows .", "artifacts": {"rows": "rows"}}
    tasks = {"extract": {"run": 'echo "$PISTAGE_PARAM_N" >>/stage/rows'}, "load": load}
    merge = {"needs": "each", "files": {"in": "each.rows"}, "outputs": ["seen"]}
    merge["run"] = 'echo $(grep . in/*/rows) >"$PISTAGE_OUTPUTS/seen"'
    caller = {"list": LIST, "each": EACH, "merge": merge}
    async with a_cluster(tmp_path, runtime) as cluster:
        await cluster.client.put_action(
            "Callee", json.dumps({"name": "Callee", "volumes": ["s:/stage"], "tasks": tasks})
        )
        run = await cluster.run({"name": "Caller", "tasks": caller})
    assert run["outputs"]["merge"] == {"seen": "in/1/rows:1 in/2/rows:2"}


@by_night
async def test_a_built_image_passes_out_of_one_call_and_into_the_items_of_another(tmp_path: Path) -> None:
    use = reading("image", "cat /app/source") | {"needs": [], "image": "{{ .image }}"}
    each = EACH | {"needs": ["list", "build"], "with": ITEM | {"image": "{{ .needs.build.outputs.image }}"}}
    async with a_placement_cluster(tmp_path, "oci", "docker") as cluster:
        for name, task in (("Build", building("FROM alpine:3\nCOPY source /app/", "7")), ("Callee", use)):
            await cluster.client.put_action(name, json.dumps({"name": name, "tasks": {"main": task}}))
        run = await cluster.run({"name": "Caller", "tasks": {"build": {"call": "Build"}, "list": LIST, "each": each}})
    assert run["outputs"]["each:2/main"] == {"seen": "7"}


@by_night
@pytest.mark.parametrize("seed", range(6))
async def test_generated_pipelines_mean_the_same_when_called(tmp_path: Path, seed: int) -> None:
    async with a_cluster(tmp_path) as cluster:
        await check_calls(cluster, GeneratedCase(seed).document if seed > 1 else generated_pipeline(seed))


@by_night
@pytest.mark.parametrize("part", range(4))
async def test_pipelines_of_the_manual_mean_the_same_when_called(tmp_path: Path, part: int) -> None:
    texts = [one.text for one in DEFINITIONS if one.may_run]
    texts += [(ROOT / f"conf/examples/{name}.yaml").read_text() for name in ("artifacts", "etl", "matrix")]
    async with a_cluster(tmp_path) as cluster:
        for name in ACTIONS.keys() - predefined_actions().keys():
            await cluster.client.put_action(name, ACTIONS[name])
        for text in texts[part::4]:
            await check_calls(cluster, document_of(text))
