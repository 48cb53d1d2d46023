"""The leader compares the files of matrix jobs for agents that cannot."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from pistage import wire
from pistage.core import commands as c
from pistage.core import limits
from pistage.core.features import Feature
from pistage.core.plans.reuse import ObservedInputs
from pistage.master.consensus.replica import Replica
from pistage.master.files.bundle_reader import BundleReader
from pistage.value import replace
from tests.support.master.fakes import Api, FakeAgent, a_master, an_agent
from tests.support.master.files.bundles import block_of, put, store_bundle
from tests.support.master.reuse import a_real_agent, results

PIPELINE = """
name: Rows
image: busybox
tasks:
  extract: {matrix: {region: [eu, us]}, artifacts: {rows: '*'}, run: x}
  load: {needs: extract, files: [extract.rows], run: x, %s}
"""
Cluster = tuple[Api, FakeAgent]


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    features = tuple(one for one in Feature if one is not Feature.JOB_FILES)
    async with a_master(tmp_path) as api, an_agent(api, features=features) as (agent, _):
        yield api, agent


async def extract(
    cluster: Cluster, of_us: dict[str, bytes], keys: str = "", links: dict[str, str] | None = None
) -> tuple[str, dict[str, str]]:
    """Finish both jobs, and return the id of the run and the region of each bundle."""
    (api, agent), regions = cluster, {}
    run = await api.submit(PIPELINE % keys)
    for assign in [await agent.receive(wire.Assign) for _ in range(2)]:
        is_us = assign.matrix["region"] == "us"
        bundle, root = await store_bundle(
            api, of_us if is_us else {"rows": b"eu"}, outer_links=links if is_us else None
        )
        regions[bundle] = assign.matrix["region"]
        await agent.accept(assign)
        about = {"at": 1, "attempt_id": assign.attempt_id, "fence": assign.fence}
        await agent.report(c.ArtifactStored(**about, name="rows", bundle=bundle, files=root.files, size=root.size))
        await agent.finish(assign)
    return run["id"], regions


async def test_a_conflict_fails_the_task(cluster: Cluster) -> None:
    run_id, _ = await extract(cluster, {"rows": b"us"})
    assert "extract:eu and extract:us have different contents at rows" in (await cluster[0].ended(run_id))["reason"]


@pytest.mark.parametrize(
    ("of_us", "keys", "order"),
    [
        ({"other": b"us"}, "", ["eu", "us"]),
        ({"other": b"us", "rows": b"eu"}, "", ["eu", "us"]),
        ({"rows": b"us"}, "matrix: {region: [eu]}", ["eu"]),
    ],
)
async def test_files_without_a_conflict_arrive_in_the_released_form(cluster: Cluster, of_us, keys, order) -> None:
    _, regions = await extract(cluster, of_us, keys)
    files = (await cluster[1].receive(wire.Assign)).files
    assert [(regions[one.bundle], one.job, one.is_counterpart) for one in files] == [(one, "", False) for one in order]


async def test_older_agent_gets_no_field_that_only_the_leader_reads(cluster: Cluster) -> None:
    await cluster[0].submit("name: A\nimage: a\nwith: {all: [eu]}\ntasks: {t: {matrix: {r: '{{ .all }}'}, run: x}}")
    matrix = (await cluster[1].receive(wire.Assign)).task.matrix
    assert matrix is None or matrix.computed == ()


async def test_too_many_files_need_an_upgraded_agent(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "COMPARED_FILES_MAX", 1)
    run_id, _ = await extract(cluster, {"other": b"us"})
    assert "upgrade the agent" in (await cluster[0].ended(run_id))["reason"]


async def test_older_agent_omits_outer_links_with_a_note(cluster: Cluster) -> None:
    api, agent = cluster
    run_id, _ = await extract(cluster, {"other": b"us"}, links={"python": "/usr/bin/python"})
    await agent.accept(assign := await agent.receive(wire.Assign))
    await agent.finish(assign)
    run = await api.ended(run_id)
    note = "the agent fake is older than 0.6.0, so it omits the links that point outside extract.rows"
    assert (run["state"], run["notes"]) == ("succeeded", [note])


@pytest.mark.parametrize("omitted", ["", "links", "touch"])
async def test_result_from_incomplete_files_is_not_reusable(cluster: Cluster, omitted: str, monkeypatch) -> None:
    (api, agent), events, propose = cluster, [], Replica.propose

    async def record(self: Replica, command, **options):
        events.extend(command.events if isinstance(command, c.RecordEvents) else ())
        return await propose(self, command, **options)

    run = await api.submit(PIPELINE.replace("matrix: {region: [eu, us]}, ", "") % "")
    await agent.accept(assign := await agent.receive(wire.Assign))
    _, root = await store_bundle(api, {"rows": b""}, outer_links={"ui": "../ui"} if omitted == "links" else None)
    await put(api, packed := replace(root, keeps_times=omitted == "touch").pack())
    about = {"at": 1, "attempt_id": assign.attempt_id, "fence": assign.fence}
    await agent.report(c.ArtifactStored(**about, name="rows", bundle=block_of(packed).name, files=1, size=0))
    await agent.finish(assign)
    await agent.accept(assign := await agent.receive(wire.Assign))
    monkeypatch.setattr(Replica, "propose", record)
    await agent.finish(assign, observed=ObservedInputs())
    run = await api.ended(run["id"])
    assert (run["state"], events[-1].observed is None) == ("succeeded", bool(omitted))
    assert [omitted in note for note in run["notes"]] == [True] * bool(omitted)


@pytest.mark.parametrize("is_older", [False, True])
@pytest.mark.parametrize("artifacts", ["", "artifacts: {modules: node_modules}"])
async def test_artifacts_of_an_older_agent_are_not_reusable(tmp_path: Path, artifacts: str, is_older: bool) -> None:
    features = tuple(one for one in Feature if not (is_older and one is Feature.JOB_FILES))
    async with a_master(tmp_path, lease=600) as api, an_agent(api, features=features) as (agent, _):
        run = await api.submit(f"name: Install\nimage: busybox\nreuse: true\nrun: npm ci\n{artifacts}")
        await agent.accept(assign := await agent.receive(wire.Assign))
        await agent.finish(assign, observed=ObservedInputs())
        run, may_omit = await api.ended(run["id"]), is_older and bool(artifacts)
        assert (run["state"], await results(api)) == ("succeeded", [] if may_omit else [("main", None)])
        assert ["may omit links" in note for note in run["notes"]] == [True] * may_omit


async def test_only_answers_overtake_a_comparison(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    (api, agent), has_begun, may_end, root = cluster, asyncio.Event(), asyncio.Event(), BundleReader.root

    async def slowly(reader: BundleReader, bundle: str) -> object:
        has_begun.set()
        await may_end.wait()
        return await root(reader, bundle)

    monkeypatch.setattr(BundleReader, "root", slowly)
    run_id, _ = await extract(cluster, {"other": b"us"})
    await asyncio.wait_for(has_begun.wait(), 30)
    await api.call("POST", f"/api/v1/runs/{run_id}/cancel", json={})
    await agent.send(wire.AgentHeartbeat(number=1))
    await agent.receive(wire.HeartbeatAck)
    may_end.set()
    assert [type(await agent.receive(wire.Assign | wire.Cancel)) for _ in range(2)] == [wire.Assign, wire.Cancel]


@pytest.mark.real_clock("the agent runs steps as real processes")
async def test_a_current_agent_gives_the_same_reason(tmp_path: Path) -> None:
    async with a_master(tmp_path / "master") as api, a_real_agent([api.url], tmp_path):
        run = await api.submit(PIPELINE.replace("run: x", "run: 'echo $PISTAGE_MATRIX_REGION >rows'") % "")
        assert "extract:eu and extract:us have different contents at rows" in (await api.ended(run["id"]))["reason"]
