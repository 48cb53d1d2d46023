"""Tests that the last bytes of a step's output in a Kubernetes pod are not lost if they resemble an exit marker.

The marker, called the trailer, is appended to a command's output by the supervisor process in the container, to report
the exit code. The Kubernetes API server is simulated.
"""

import asyncio
from pathlib import Path

import pytest

from pistage.agent.runtimes.kubernetes.executor import KubernetesExecutor
from pistage.core.plans.artifacts_and_caches import Artifact
from pistage.core.plans.plan import FailureClass
from tests.support.agent.fake_master import FakeMaster, script, task
from tests.support.agent.fixtures import StartAgent
from tests.support.kubernetes.simulation import a_simulated_cluster


@pytest.mark.parametrize("ends_pod", [True, False])
async def test_partial_trailer_is_logged_only_once_the_pod_has_ended(
    master: FakeMaster, start_agent: StartAgent, tmp_path: Path, ends_pod: bool
) -> None:
    async with a_simulated_cluster(tmp_path / "kubeconfig") as cluster:
        await start_agent(runtime="kubernetes", kubeconfig=tmp_path / "kubeconfig", pull="missing")
        assign = await master.assign(task(script("work")))
        await master.until(lambda: master.stdout(assign.attempt_id) == b"at work\n")
        await cluster.interrupt(b"\x01", ends_pod=ends_pod)
        if not ends_pod:
            await cluster.finish()
        end = await master.finished(assign)
    expected = (FailureClass.LOST, b"at work\n\x01") if ends_pod else (None, b"at work\n")
    assert (end.result.failure, master.stdout(assign.attempt_id)) == expected


async def test_all_steps_of_a_container_share_one_exec(
    master: FakeMaster, start_agent: StartAgent, tmp_path: Path
) -> None:
    async with a_simulated_cluster(tmp_path / "kubeconfig") as cluster:
        await start_agent(runtime="kubernetes", kubeconfig=tmp_path / "kubeconfig", pull="missing")
        await cluster.finish()
        end = await master.run(task(*(script("work", id=str(at), context=f"c{1 + at % 2}") for at in range(1, 9))))
    assert (end.result.failure, cluster.requests["exec"]) == (None, 2)


async def test_artifacts_are_listed_after_leftover_processes_are_killed(
    master: FakeMaster, start_agent: StartAgent, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    kill = KubernetesExecutor._kill_leftovers

    async def kill_slowly(executor: KubernetesExecutor, container: str) -> None:
        await asyncio.sleep(0.3)
        await kill(executor, container)

    monkeypatch.setattr(KubernetesExecutor, "_kill_leftovers", kill_slowly)
    async with a_simulated_cluster(tmp_path / "kubeconfig") as cluster:
        await start_agent(runtime="kubernetes", kubeconfig=tmp_path / "kubeconfig", pull="missing")
        await cluster.finish()
        await master.run(task(script("work"), artifacts=(Artifact(name="out", paths=("out",)),), shares_workspace=True))
    assert [words[0] for _, kind, words in cluster.orders if kind in "TV"][:2] == [b"KILL", b"list"]
