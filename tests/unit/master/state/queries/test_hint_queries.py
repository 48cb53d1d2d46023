"""Which earlier runs give the scheduler its hints, and how paths lead through matrices and calls."""

import pytest

from pistage.core import commands as c
from pistage.core.scheduler.hints import hint_for
from pistage.master.state.queries.hint_queries import HintLoader
from tests.support.calls.cluster import CallCluster
from tests.support.core.machine.cluster import DONE, FAILED, Cluster
from tests.support.core.machine.snapshot import Snapshot
from tests.support.core.plans import a_plan

ROOT = """
name: Root
image: i
tasks:
  first: {run: x, outputs: {all: {type: list}}}
  jobs: {needs: first, matrix: {n: [a, b]}, run: x}
  each: {needs: [first, jobs], matrix: {n: ITEMS}, call: Chain, with: {n: '{{ .matrix.n }}'}}
  last: {needs: each, run: x}
"""
CHAIN = "{name: Chain, image: i, with: {n: a}, tasks: {one: {run: x}, two: {needs: one, run: x}}}"
PATHS_S = {"first": 5, "jobs:a": 4, "jobs:b": 4, "each:a/one": 3, "each:b/two": 2, "last": 1}


async def a_history(items: str = "[a, b]") -> CallCluster:
    """Finish a run in which each task takes a second."""
    cluster = CallCluster(ROOT.replace("ITEMS", items), {"Chain": CHAIN}, ["a", "b"])
    while names := await cluster.queued():
        assign = await cluster.start(names[0])
        about = {"at": cluster.now, "attempt_id": assign.attempt_id, "fence": assign.fence}
        cluster.report(c.Accepted(**about, runtime="docker"))
        cluster.now += 1000
        cluster.end(names[0])
    return cluster


async def paths_in(cluster: CallCluster) -> dict[str, int]:
    cluster.submit(a_plan(name="Root"), "s")
    history = (await HintLoader().load(Snapshot(cluster.db), ["s"]))["s"]
    return {name: hint_for(name, history).path_s for name in PATHS_S}


@pytest.mark.parametrize("items", ["[a, b]", "'{{ .needs.first.outputs.all }}'"])
async def test_paths_lead_through_matrices_and_calls(items: str) -> None:
    assert await paths_in(await a_history(items)) == PATHS_S


async def test_task_that_did_not_run_lately_has_the_hint_of_its_original() -> None:
    cluster = await a_history()
    for _ in range(6):
        await cluster.retry("last")
        await cluster.run_all()
    assert await paths_in(cluster) == PATHS_S | {"last": 0}


@pytest.mark.parametrize(
    "change", ["run SET is_untrusted = 1", "run SET project = 'b'", "run SET name = 'b'", "task SET needs = '['"]
)
async def test_untrusted_foreign_or_unreadable_run_gives_no_hints(change: str) -> None:
    cluster = await a_history()
    cluster.db.execute(f"UPDATE {change}")
    assert not any((await paths_in(cluster)).values())


def finish_runs(names: list[str]) -> Cluster:
    cluster = Cluster()
    cluster.register()
    for number, name in enumerate(names):
        cluster.submit(a_plan(name=name), f"r{number:03}")
        cluster.run_to("main", FAILED if number % 2 else DONE, f"r{number:03}")
    return cluster


async def test_cost_does_not_grow_with_history() -> None:
    async def steps_after(runs: int) -> int:
        cluster, steps = finish_runs(["demo"] * runs), list[None]()
        cluster.submit(run_id="s")
        cluster.db.set_progress_handler(lambda: steps.append(None), 1)
        assert len((await HintLoader().load(Snapshot(cluster.db), ["s"]))["s"]) == 5
        return len(steps)

    assert await steps_after(20) == await steps_after(200)


async def test_history_of_many_pipelines_is_loaded_in_slices() -> None:
    cluster, loader = finish_runs(names := [f"p{number}" for number in range(20)]), HintLoader()
    for name in names:
        cluster.submit(a_plan(name=name), name)
    assert list(await loader.load(Snapshot(cluster.db), names)) == names[:15]
    assert list(await loader.load(Snapshot(cluster.db), names)) == names
