"""Pipelines have the same result on one agent, and with each task on a new agent with empty storage."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from pistage.predefined import predefined_actions
from tests.support import nightly
from tests.support.e2e.upgrade.releases import RELEASE_0_5
from tests.support.engine import directory_beside_volumes
from tests.support.manual_pipelines import ACTIONS, DEFINITIONS
from tests.support.paths import ROOT
from tests.support.placement.clusters import PlacementCluster, a_placement_cluster
from tests.support.placement.pipelines import SECRETS, building, generated_pipeline, installing_pipeline, reading
from tests.support.releases.pipelines import GeneratedCase

pytestmark = [pytest.mark.engine, pytest.mark.root]
by_night = pytest.mark.nightly(__file__)

Clusters = tuple[PlacementCluster, PlacementCluster]


@asynccontextmanager
async def both_placements(directory: Path, seed: int = 0, **how: Any) -> AsyncIterator[Clusters]:
    runtimes = ("docker", "oci") if seed // 2 % 2 else ("oci", "docker")
    async with (
        a_placement_cluster(directory / "one", **how) as one,
        a_placement_cluster(directory / "many", *runtimes, **how) as many,
    ):
        await one.add_agent("only", runtimes[1])
        for cluster in (one, many):
            for name, value in SECRETS.items():
                await cluster.client.put_secret(name, {"value": value})
        yield one, many


async def results_of(clusters: Clusters, pipeline: Any) -> list[dict[str, Any]]:
    runs = await asyncio.gather(*(one.run(pipeline) for one in clusters))
    return [await one.result_of(run) for one, run in zip(clusters, runs, strict=True)]


def retried(result: dict[str, Any]) -> list[str]:
    return [name for name, value in result.items() if name.startswith("task ") and len(value[1]) > 1]


@pytest.mark.parametrize("seed", range(nightly.seeds(2, 20)))
async def test_built_images_volumes_and_artifacts_reach_every_agent(tmp_path: Path, seed: int) -> None:
    async with both_placements(tmp_path, seed) as clusters:
        on_one, on_many = await results_of(clusters, generated_pipeline(seed))
    assert on_one == on_many
    assert (on_many["state"], retried(on_many)) == ("succeeded", [])


@pytest.mark.parametrize("seed", [0, *nightly.only(2)])
async def test_agent_with_unpacked_trees_equals_a_new_one(seed: int) -> None:
    with directory_beside_volumes() as directory:
        async with both_placements(directory, seed) as clusters:
            on_one, on_many = await results_of(clusters, installing_pipeline())
            assert len(list(directory.glob("one/only/trees/lower/*"))) == 2
    assert on_one == on_many
    assert (on_many["state"], retried(on_many)) == ("succeeded", [])


@by_night
@pytest.mark.parametrize("seed", range(10))
async def test_keys_with_templates_and_conditions_mean_the_same_on_every_agent(tmp_path: Path, seed: int) -> None:
    async with both_placements(tmp_path, seed) as clusters:
        on_one, on_many = await results_of(clusters, GeneratedCase(seed).document)
    assert on_one == on_many
    assert not retried(on_many)


@by_night
@pytest.mark.parametrize("part", range(4))
async def test_pipelines_of_the_manual_mean_the_same_on_every_agent(tmp_path: Path, part: int) -> None:
    pipelines = [(one.at, one.text) for one in DEFINITIONS if one.may_run]
    pipelines += [(name, (ROOT / f"conf/examples/{name}.yaml").read_text()) for name in ("artifacts", "etl", "matrix")]
    async with both_placements(tmp_path, part) as clusters:
        for name in ACTIONS.keys() - predefined_actions().keys():
            await asyncio.gather(*(one.client.put_action(name, ACTIONS[name]) for one in clusters))
        for at, text in pipelines[part::4]:
            on_one, on_many = await results_of(clusters, text)
            assert on_one == on_many, at
            assert (on_many["state"], retried(on_many)) == ("succeeded", []), at


@by_night
@pytest.mark.package_index
async def test_the_oracle_finds_that_0_5_0_keeps_an_image_on_one_agent(tmp_path: Path) -> None:
    pipeline = {
        "name": "CI",
        "tasks": {"image": building("FROM alpine:3\nCOPY source /app/"), "smoke": reading("image")},
    }
    async with both_placements(tmp_path, command=[str(RELEASE_0_5.install(tmp_path))]) as clusters:
        on_one, on_many = await results_of(clusters, pipeline)
    assert (on_one["task smoke"][0], on_many["task image"][0]) == ("succeeded", "succeeded")
    assert on_many["task smoke"][0] == "failed"
