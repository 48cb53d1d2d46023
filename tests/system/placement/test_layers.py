"""Which layers and images a build gets from the masters, with real engines on agents that share no storage."""

import json
import shutil
import signal
from collections.abc import AsyncIterator
from pathlib import Path
from random import Random
from typing import Any

import pytest

from pistage.core.plans.build_storage import OWN_REF
from pistage.master.state.layout import MasterPath
from tests.support.e2e.processes import output_of, until
from tests.support.e2e.upgrade.releases import RELEASE_0_5
from tests.support.placement.clusters import PlacementCluster, a_placement_cluster
from tests.support.placement.pipelines import SECRETS, a_dockerfile, building, image_of, reading
from tests.support.program import PISTAGE

pytestmark = [pytest.mark.engine, pytest.mark.root]
nightly = pytest.mark.nightly(__file__)

#: Each execution of the RUN gives /id other content.
DOCKERFILE = "FROM alpine:3\nRUN cat /proc/sys/kernel/random/uuid >/id\nCOPY source /\n"
WITH_SECRET = "FROM alpine:3\nRUN --mount=type=secret,id=key echo size=$(wc -c </run/secrets/key) | tee /id\n"


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[PlacementCluster]:
    async with a_placement_cluster(tmp_path, flags=("--run-artifacts-max", "20Mi")) as made:
        await made.add_agent("a", "docker")
        await made.add_agent("b", "oci")
        for name, value in SECRETS.items():
            await made.client.put_secret(name, {"value": value})
        yield made


def pipeline(agent: str, task: dict[str, Any], command: str = "cat /id") -> dict[str, Any]:
    tasks = {"image": task | {"agent": f"machine={agent}"}, "look": reading("image", command)}
    return {"name": "CI", "retry": 0, "tasks": tasks}


async def passed(cluster: PlacementCluster, document: Any, **options: Any) -> dict[str, Any]:
    run = await cluster.run(document, **options)
    assert run["state"] == "succeeded", (run["reason"], run["log"])
    return run


async def id_of(cluster: PlacementCluster, agent: str, task: Any = None, **options: Any) -> str:
    run = await passed(cluster, pipeline(agent, task or building(DOCKERFILE)), **options)
    assert not run["notes"]
    return run["outputs"]["look"]["seen"]


async def test_layers_reach_another_agent_until_they_are_removed(cluster: PlacementCluster) -> None:
    first = await id_of(cluster, "a")
    assert await id_of(cluster, "b", building(DOCKERFILE, "changed")) == first
    await cluster.pistage("cache", "rm", "CI")
    assert await id_of(cluster, "a") != first


@nightly
async def test_fresh_replaces_the_layers_for_every_agent(cluster: PlacementCluster) -> None:
    first, fresh = await id_of(cluster, "a"), await id_of(cluster, "b", building(DOCKERFILE, "2"), fresh=True)
    assert first != fresh == await id_of(cluster, "a")


@nightly
@pytest.mark.parametrize("seed", range(4))
async def test_a_fully_cached_build_keeps_its_digest(cluster: PlacementCluster, seed: int) -> None:
    await cluster.add_agent("c", "oci")
    task = building(f"{a_dockerfile(Random(seed))}\nRUN true\nRUN true")  # equal layers share a time in the cache
    runs = [await passed(cluster, pipeline(agent, task, "echo")) for agent in "abcb"]
    assert [run["outputs"]["image"] for run in runs] == [runs[0]["outputs"]["image"]] * 4


@nightly
async def test_fully_cached_builds_keep_the_layers_of_stages_that_they_did_not_need(cluster: PlacementCluster) -> None:
    await cluster.add_agent("c", "oci")
    staged = f"{DOCKERFILE}RUN cat /id /source >/out\nFROM alpine:3\nCOPY --from=0 /out /id"
    ids = [await id_of(cluster, agent, building(staged, source)) for agent, source in zip("abbc", "1112", strict=True)]
    assert ids[-1].split() == [ids[0].split()[0], "2"]


@nightly
async def test_a_running_build_does_not_bring_back_removed_layers(cluster: PlacementCluster) -> None:
    first, waits = await id_of(cluster, "a"), building(f"{DOCKERFILE}RUN echo waits-$((6 * 7)); sleep 20")
    run_id = (await cluster.api.submit(json.dumps(pipeline("a", waits))))["id"]

    async def is_building() -> bool:
        return b"waits-42" in await output_of(cluster.api, run_id, stream="stderr")

    await until(is_building)
    await cluster.pistage("cache", "rm", "CI", "build-layers")
    assert (await cluster.ended(run_id))["outputs"]["look"]["seen"] == first != await id_of(cluster, "a")


@nightly
async def test_a_build_on_an_image_with_secrets_is_cached(cluster: PlacementCluster) -> None:
    derived = building(DOCKERFILE.replace("alpine:3", image_of("base"))) | {"needs": "base"}
    documents = [pipeline(agent, derived) for agent in "ab"]
    for one in documents:
        one["tasks"]["base"] = building(WITH_SECRET, secrets={"key": "ssh-key"})
    assert (await passed(cluster, documents[0]))["outputs"] == (await passed(cluster, documents[1]))["outputs"]
    assert OWN_REF in await cluster.pistage("cache", "ls", "--json")


async def test_each_build_of_a_task_gets_the_current_value_of_its_own_secret(cluster: PlacementCluster) -> None:
    steps = [step for name in SECRETS for step in building(WITH_SECRET, secrets={"key": name})["steps"]]
    assert await id_of(cluster, "a", {"steps": steps}) == f"size={len(SECRETS['ssh-key'])}"
    await cluster.client.put_secret("ssh-key", {"value": "a new key"})
    run = await passed(cluster, pipeline("a", {"steps": steps}))
    assert run["outputs"]["look"]["seen"] == "size=9"
    assert f"size={len(SECRETS['upload-token'])}" not in run["log"], "the first build was not cached"


@nightly
async def test_a_first_build_that_fails_leaves_its_layers_on_the_agent(cluster: PlacementCluster) -> None:
    failed = await cluster.run(pipeline("a", building(f"{DOCKERFILE}RUN cat /id; false")))
    assert await id_of(cluster, "a") in failed["log"]


@nightly
@pytest.mark.parametrize("lost_from_bytes", [0, 100_000], ids=["index", "layers"])
async def test_lost_layers_are_a_note_and_are_stored_again(cluster: PlacementCluster, lost_from_bytes: int) -> None:
    task = building(f"{DOCKERFILE}RUN head -c 500000 /dev/urandom >/large")
    await id_of(cluster, "a", task)
    for block in MasterPath.BLOCKS.within(cluster.owned.directory / "master").glob("??/*"):
        if block.stat().st_size >= lost_from_bytes:
            block.unlink()
    await cluster.add_agent("c", "oci")
    run = await passed(cluster, pipeline("c", task))
    assert "the layer cache was not restored" in str(run["notes"])
    assert await id_of(cluster, "b", task) == run["outputs"]["look"]["seen"]


@nightly
async def test_an_agent_that_has_lost_its_files_fetches_them_again(cluster: PlacementCluster) -> None:
    first = await id_of(cluster, "b")
    shutil.rmtree(cluster.owned.directory / "b/image_files")
    assert await id_of(cluster, "b") == first


@nightly
async def test_only_a_needed_image_counts_toward_the_quota_of_its_run(cluster: PlacementCluster) -> None:
    task = building("FROM alpine:3\nRUN head -c 22000000 /dev/urandom >/id")
    assert "set `push: true`, or raise run_artifacts_max" in (await cluster.run(pipeline("a", task)))["reason"]
    await passed(cluster, {"name": "CI", "tasks": {"image": task}})


@nightly
async def test_a_retry_keeps_the_image_and_builds_a_removed_one_again(cluster: PlacementCluster) -> None:
    async def retried() -> dict[str, Any]:
        status, run = await cluster.api.call("POST", f"/api/v1/runs/{first['id']}/retry", json={"failed": True})
        assert status == 201, run
        return await cluster.ended(run["id"])

    task = building(WITH_SECRET, secrets={"key": "ssh-key"})
    first = await cluster.run(pipeline("a", task, "echo ran >&2; exit 3"))
    assert "exit code 3" in (kept := await retried())["reason"] and kept["tasks"][0]["kept_from"]
    digits = first["outputs"]["image"]["image"][-64:]
    await cluster.pistage("artifact", "rm", "--all-runs", first["id"], f"image/.image-{digits}-private")
    assert "exit code 3" in (again := await retried())["reason"] and not again["tasks"][0]["kept_from"]


@nightly
async def test_another_run_gets_an_image_only_with_the_same_owner_and_without_secrets(
    cluster: PlacementCluster,
) -> None:
    async def built(task: Any) -> str:
        return (await passed(cluster, pipeline("a", task)))["outputs"]["image"]["image"]

    def using(image: str) -> dict[str, Any]:
        tasks = {"as_image": {"image": image, "run": "cat /id"}, "in_from": building(f"FROM {image}\nRUN cat /id")}
        return {"name": "Other", "retry": 0, "agent": "machine=a", "tasks": tasks}

    plain, private = (
        await built(building(DOCKERFILE)),
        await built(building(WITH_SECRET, secrets={"key": "ssh-key"})),
    )
    await passed(cluster, using(plain))
    refused = await cluster.run(using(private))
    assert ["another run built it with secrets" in task["reason"] for task in refused["tasks"]] == [True, True]
    assert {task["state"] for task in (await cluster.run(using(plain), untrusted=True))["tasks"]} == {"failed"}

    alone = {"name": "CI", "agent": "machine=a", "tasks": {"image": building(WITH_SECRET, secrets={"key": "ssh-key"})}}
    unstored = (await passed(cluster, alone))["outputs"]["image"]["image"]
    assert {task["state"] for task in (await cluster.run(using(unstored)))["tasks"]} == {"failed"}

    async def in_other_project(document: Any) -> list[Any]:
        words = ("run", "-", "--project", "other", "--json")
        return json.loads((await cluster.owned.cli(*words, stdin=json.dumps(document).encode()))[1])["tasks"]

    await cluster.pistage("project", "add", "other")
    own = (await in_other_project(pipeline("a", building(DOCKERFILE))))[0]["outputs"]["image"]
    for name in (plain, own[:-64] + plain[-64:], f"pistage-build@sha256:{plain[-64:]}"):
        assert {task["state"] for task in await in_other_project(using(name))} == {"failed"}, name


@nightly
async def test_an_image_survives_a_restore_and_its_layers_are_built_again(cluster: PlacementCluster) -> None:
    first = await passed(cluster, pipeline("a", building(DOCKERFILE)))
    await cluster.pistage("cluster", "backup", backup := str(cluster.owned.directory / "backup"))
    cluster.owned.kill("master", signal.SIGTERM)
    shutil.rmtree(data_dir := cluster.owned.directory / "master")
    cluster.owned.environ["PISTAGE_CLUSTER_KEY_FILE"] = str(cluster.owned.directory / "key")
    await cluster.pistage("cluster", "restore", backup, "--data-dir", str(data_dir))
    await cluster.start_master()
    await cluster.add_agent("c", "oci")
    using = {"name": "Other", "agent": "machine=c", "image": first["outputs"]["image"]["image"], "run": "cat /id"}
    assert (
        first["outputs"]["look"]["seen"] == (await passed(cluster, using))["log"].strip() != await id_of(cluster, "c")
    )


@nightly
@pytest.mark.package_index
async def test_builds_work_at_each_stage_of_an_upgrade(tmp_path: Path) -> None:
    released = (str(RELEASE_0_5.install(tmp_path)),)
    async with a_placement_cluster(tmp_path / "cluster", command=released) as cluster:

        async def image_on(builder: str, runner: str, **options: Any) -> str:
            document = pipeline(builder, building(DOCKERFILE))
            document["tasks"]["look"]["agent"] = f"machine={runner}"
            return (await passed(cluster, document, **options))["outputs"]["image"]["image"]

        await cluster.add_agent("old", "oci")
        cluster.owned.program = PISTAGE
        await cluster.add_agent("new", "oci")
        earlier = await image_on("new", "new")
        cluster.owned.kill("master", signal.SIGTERM)
        await cluster.start_master()
        await image_on("old", "old", fresh=True)
        await passed(cluster, {"name": "Other", "agent": "machine=new", "image": earlier, "run": "cat /id"})
        await cluster.add_agent("other", "oci")
        await image_on("new", "other")
