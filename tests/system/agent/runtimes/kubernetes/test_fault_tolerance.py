"""Tests of fault tolerance on the `kubernetes` runtime, on a real cluster.

When the agent or the API server fails, logs stay exact, pods stop their own steps, and no Kubernetes objects are left
behind. The supervisor is Pistage's helper program inside a pod.
"""

import hashlib
import shutil
from pathlib import Path

import pytest

from pistage.core.model import State
from pistage.core.plans.plan import Block, Mount, RegistryAuth, Resources, Volume
from tests.support.agent.agent_process import agent_process
from tests.support.agent.fake_master import FakeMaster, info_of, script, task
from tests.support.agent.fixtures import StartAgent, StopAgent
from tests.support.agent.runtimes.contexts import with_contexts
from tests.support.kubernetes.agents import OWNED, all_deleted, in_pod, of_agent, printed, settings_in, waits_for
from tests.support.kubernetes.cluster import Namespace, SpareApiServer

pytestmark = pytest.mark.kubernetes

PART_BYTES = 50_000_000


async def test_200_mb_of_logs_survive_agent_exec_and_api_server_failures(
    master: FakeMaster, restricted: Namespace, spare_api_server: SpareApiServer, tmp_path: Path
) -> None:
    """Each fault occurs while one part is in transit, and the step prints the next part only afterwards."""
    kubeconfig = restricted.write_kubeconfig(tmp_path / "kubeconfig", spare_api_server.url)
    parts = f"for n in 0 1 2 3; do until [ -e go$n ]; do sleep 0.1; done; head -c {PART_BYTES} /dev/urandom; done"
    text = f"touch go0; mkfifo copy; sha256sum <copy >&2 & {{ {parts}; }} | tee copy; wait"
    settings = settings_in(restricted, kubeconfig=kubeconfig, data_dir=tmp_path / "agent", masters=[master.url])
    with agent_process(settings) as agent:
        agent.start()
        assign = await master.assign(task(script(text)))
        stream = master.store.streams[assign.attempt_id, "1", 1]

        async def within(part: int) -> None:
            await master.until(lambda: stream.end > part * PART_BYTES + 1_000_000 or master.end_of(assign) is not None)

        await within(0)
        agent.kill()
        agent.start()
        await in_pod(restricted, assign, "touch /workspace/go1")
        await within(1)
        execs = """$(ps -o pid,ppid,args | awk '!$2 && $4 == "channel" {print $1}')"""
        await in_pod(restricted, assign, f"set -e; kill -9 {execs}; touch /workspace/go2")
        await within(2)
        await spare_api_server.restart()
        await in_pod(restricted, assign, "touch /workspace/go3")
        end = await master.finished(assign)
        assert end.result.state is State.SUCCEEDED, end.result.reason
        assert (stream.end, stream.gaps) == (4 * PART_BYTES, [])
        assert master.stderr(assign.attempt_id).split()[0].decode() == hashlib.sha256(stream.kept).hexdigest()
        master.check_output(assign.attempt_id)
        await all_deleted(restricted, info_of(master).id)


async def test_step_continues_on_a_new_channel_if_the_first_hangs(
    master: FakeMaster, start_agent: StartAgent, restricted: Namespace
) -> None:
    await start_agent(**settings_in(restricted, kubernetes_lease=20))
    text = """echo 1; kill -STOP $(ps -o pid,args | awk '$3 == "channel" {print $1}'); echo 2"""
    end = await master.run(task(script(text), script("true", id="2")))
    assert (end.result.state, master.stdout(end.attempt_id)) == (State.SUCCEEDED, b"1\n2\n"), end.result.reason


async def test_pod_stops_its_steps_without_an_agent_but_retains_logs(
    master: FakeMaster, start_agent: StartAgent, stop_agent: StopAgent, restricted: Namespace
) -> None:
    agent = await start_agent(**settings_in(restricted, kubernetes_lease=20))
    assign = await master.assign(task(script("echo on; until [ -e go ]; do sleep 0.1; done; echo later; sleep 1000")))
    await printed(master, assign, b"on")
    await stop_agent(agent)
    await in_pod(restricted, assign, "touch /workspace/go; until [ -e /.pistage/empty ]; do sleep 0.2; done")
    assert "sleep" not in await in_pod(restricted, assign, "ps")
    await start_agent(**settings_in(restricted, kubernetes_lease=20))
    result = (await master.finished(assign)).result
    assert (result.state, "lost contact with the agent" in result.reason) == (State.LOST, True), result.reason
    assert master.stdout(assign.attempt_id) == b"on\nlater\n"


async def test_all_steps_of_a_pod_are_marked_lost_if_its_supervisor_is_killed(
    master: FakeMaster, start_agent: StartAgent, restricted: Namespace
) -> None:
    await start_agent(**settings_in(restricted))
    deaf = script("trap '' TERM; touch on; sleep 1000", id="2", context="c2")
    killer = script("until [ -e on ]; do sleep 0.1; done; kill -9 $PPID")
    end = await master.run(task(Block(kind="parallel", children=(killer, deaf)), shares_workspace=True))
    assert end.result.reason.startswith("its supervisor ended without a result")
    assert {one.result.state for one in master.steps_of(end.attempt_id).values()} == {State.LOST}


async def test_objects_of_an_agent_that_never_returns_are_deleted(
    master: FakeMaster, start_agent: StartAgent, stop_agent: StopAgent, restricted: Namespace
) -> None:
    agent = await start_agent(**settings_in(restricted, kubernetes_abandon_after=25))
    mounts = (Mount(kind="volume", source="data", target="/data"),)
    busy = with_contexts(task(script("echo on; sleep 1000")), mounts=mounts)
    huge = task(script("true"), resources=Resources(cpus_milli=900_000))
    pending = await master.assign(with_contexts(huge, auth=RegistryAuth(username="u", password="a-password")))
    await printed(master, await master.assign(busy, volumes=(Volume(name="data"),)), b"on")
    await waits_for(master, pending, "no node")
    await stop_agent(agent)
    kinds = f"{OWNED},configmaps,jobs"
    left = sorted(one["kind"] for one in of_agent(await restricted.listed(kinds), agent.agent_id))
    assert left == ["ConfigMap", "Job", "PersistentVolumeClaim", "Pod", "Pod", "Secret"]
    await restricted.until(kinds, lambda found: not of_agent(found, agent.agent_id))


async def test_agent_deletes_unknown_objects_at_start_and_its_job_at_stop(
    master: FakeMaster, start_agent: StartAgent, stop_agent: StopAgent, restricted: Namespace, tmp_path: Path
) -> None:
    agent = await start_agent(**settings_in(restricted))
    busy = with_contexts(task(script("echo on; sleep 1000")), mounts=(Mount(kind="volume", source="v", target="/v"),))
    await printed(master, await master.assign(busy, volumes=(Volume(name="v"),)), b"on")
    await stop_agent(agent)
    shutil.rmtree(tmp_path / "agent/journal")
    master.live_runs.clear()
    agent = await start_agent(**settings_in(restricted))
    await restricted.until(OWNED, lambda found: not of_agent(found, agent.agent_id))
    await stop_agent(agent)
    await restricted.until("configmaps,jobs", lambda found: not of_agent(found, agent.agent_id))
