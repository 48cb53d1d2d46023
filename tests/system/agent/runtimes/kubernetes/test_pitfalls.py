"""Tests that the `kubernetes` runtime runs tasks correctly despite known quirks of Kubernetes, on a real cluster.

They cover execs, logs, pod phases, variables, watches, events and quotas. A step or attempt is "lost" if the
infrastructure fails under it.

Failed and partitioned nodes are tested in tests/system/e2e/test_kubernetes.py.
"""

import asyncio
import hashlib
import json
import os
import signal
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest

from pistage.agent.attempt.step_logs import StepOutput
from pistage.agent.runtimes.kubernetes.api.client import KubernetesApi
from pistage.agent.runtimes.kubernetes.api.errors import KubernetesError
from pistage.agent.runtimes.kubernetes.api.kubeconfig import find_access
from pistage.agent.runtimes.kubernetes.specs import pod_name
from pistage.config.services import AgentConfig
from pistage.core.model import State
from pistage.core.plans.plan import Constraint, FailureClass, Mount, Resources, Service, Volume, When
from pistage.wire import Cancel, new_id
from tests.support.agent.fake_master import FakeMaster, info_of, script, task
from tests.support.agent.fixtures import StartAgent, StopAgent
from tests.support.agent.runtimes.contexts import with_contexts
from tests.support.kubernetes.agents import (
    all_deleted,
    claimed_resource,
    in_pod,
    of_agent,
    pod_of,
    printed,
    settings_in,
    template_file,
    waits_for,
)
from tests.support.kubernetes.cluster import Namespace, SpareApiServer

pytestmark = pytest.mark.kubernetes

MIB = 1024**2
UNTIL_GO = "echo on; until [ -e go ]; do sleep 0.1; done"


async def test_a_slow_reader_gets_the_end_of_the_output(
    master: FakeMaster, start_agent: StartAgent, restricted: Namespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    write = StepOutput.write

    async def write_slowly(output: StepOutput, stream: int, offset: int, chunk: bytes) -> None:
        await asyncio.sleep(len(chunk) / (4 * MIB))
        await write(output, stream, offset, chunk)

    monkeypatch.setattr(StepOutput, "write", write_slowly)
    await start_agent(**settings_in(restricted))
    end = await master.run(task(script("head -c 20000000 /dev/urandom >all; sha256sum <all >&2; cat all")))
    assert (
        master.stderr(end.attempt_id).split()[0].decode() == hashlib.sha256(master.stdout(end.attempt_id)).hexdigest()
    )


async def test_step_output_is_exact_and_bypasses_the_pod_log(
    master: FakeMaster, start_agent: StartAgent, restricted: Namespace
) -> None:
    await start_agent(**settings_in(restricted))
    assign = await master.assign(task(script(r"seq 500000; printf 'a\r\nb\r' >&2"), script(UNTIL_GO, id="2")))
    await printed(master, assign, b"on", "2")
    assert master.stdout(assign.attempt_id) == b"".join(b"%d\n" % (at + 1) for at in range(500_000))
    assert master.stderr(assign.attempt_id) == b"a\r\nb\r"
    assert await restricted.kubectl("logs", pod_name(assign)) == ""
    await in_pod(restricted, assign, "touch /workspace/go")
    await master.finished(assign)


async def test_step_is_lost_if_its_pod_is_evicted_even_with_exit_code_0(
    master: FakeMaster, start_agent: StartAgent, restricted: Namespace
) -> None:
    agent = await start_agent(**settings_in(restricted, stop_grace=120))
    work = task(script("trap 'echo bye; exit 0' TERM; echo on; while :; do sleep 0.1; done"))
    evicted, deleted, quit_ = [await master.assign(work) for _ in range(3)]
    for assign in (evicted, deleted, quit_):
        await printed(master, assign, b"on")
    (status,) = (await pod_of(restricted, quit_))["status"]["containerStatuses"]
    os.kill(first_process_of(status["containerID"].rpartition("/")[2]), signal.SIGQUIT)  # the STOPSIGNAL of some images
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod_name(evicted)}}
    path = f"/api/v1/namespaces/{restricted.name}/pods/{pod_name(evicted)}/eviction"
    await restricted.kubectl("create", f"--raw={path}", "--filename=-", stdin=json.dumps(eviction))
    await restricted.kubectl("delete", "pod", pod_name(deleted), "--wait=false")
    for assign, said in (
        (evicted, "EvictionByEvictionAPI"),
        (deleted, "its pod was deleted, and not by Pistage"),
        (quit_, "its pod"),
    ):
        result = (await master.finished(assign)).result
        assert (result.state, said in result.reason) == (State.LOST, True), result.reason
        assert master.stdout(assign.attempt_id) == b"on\nbye\n"
    await all_deleted(restricted, agent.agent_id)


async def test_attempt_is_marked_lost_if_its_pod_is_preempted(
    master: FakeMaster, start_agent: StartAgent, restricted: Namespace, tmp_path: Path
) -> None:
    name, cluster = f"only-{new_id().lower()}", restricted.cluster
    resource = await claimed_resource(cluster, 1)
    await cluster.kubectl("create", "priorityclass", name, "--value=1000")
    try:
        template = template_file(tmp_path, {}, urgent={"priorityClassName": name})
        await start_agent(**settings_in(restricted, kubernetes_gpu_resource=resource, kubernetes_template=template))
        one = Resources(gpus=1)
        first = await master.assign(with_contexts(task(script(UNTIL_GO), resources=one), resources=one))
        await printed(master, first, b"on")
        urgent = task(script("true"), resources=one, constraints=(Constraint(key="urgent", operator="present"),))
        second = await master.assign(with_contexts(urgent, resources=one))
        result = (await master.finished(first)).result
        assert (result.state, "PreemptionByScheduler" in result.reason) == (State.LOST, True), result.reason
        assert (await master.finished(second)).result.state is State.SUCCEEDED
    finally:
        await cluster.kubectl("delete", "priorityclass", name)


@pytest.mark.parametrize("linked", ["", "/out"], ids=["directory", "file"])
async def test_link_in_place_of_saved_logs_is_not_followed(
    master: FakeMaster, start_agent: StartAgent, stop_agent: StopAgent, restricted: Namespace, linked: str
) -> None:
    link = f"""
    cd /.pistage; cp -r 1 private; echo "another user's file" >private/out
    mv 1{linked} moved; ln -s /.pistage/private{linked} 1{linked}; echo linked >/workspace/done
    """
    agent = await start_agent(**settings_in(restricted))
    assign = await master.assign(task(script(UNTIL_GO + link)))
    await printed(master, assign, b"on")
    await stop_agent(agent)
    await in_pod(restricted, assign, "cd /workspace; touch go; until [ -s done ]; do sleep 0.1; done")
    await start_agent(**settings_in(restricted))
    assert (await master.finished(assign)).result.state is not State.SUCCEEDED
    assert master.stdout(assign.attempt_id) == b"on\n"


async def test_command_keeps_running_until_a_restarted_agent_reattaches_to_its_pod(
    master: FakeMaster, start_agent: StartAgent, stop_agent: StopAgent, restricted: Namespace
) -> None:
    agent = await start_agent(**settings_in(restricted))
    steps = script(f"{UNTIL_GO}; head -c 5000000 /dev/zero; echo once >>done"), script("cat done", id="2")
    assign = await master.assign(task(*steps))
    await printed(master, assign, b"on")
    await stop_agent(agent)
    await in_pod(restricted, assign, "cd /workspace; touch go; until [ -s done ]; do sleep 0.1; done")
    await start_agent(**settings_in(restricted))
    assert (await master.finished(assign)).result.state is State.SUCCEEDED
    assert master.stdout(assign.attempt_id) == b"on\n" + bytes(5_000_000)
    assert master.stdout(assign.attempt_id, "2") == b"once\n"
    master.check_output(assign.attempt_id)


async def test_variables_and_arguments_arrive_intact_outside_the_pod_spec(
    master: FakeMaster, start_agent: StartAgent, restricted: Namespace
) -> None:
    await start_agent(**settings_in(restricted))
    env = {"WORD": "pa$$word $(HOME) hush"} | {f"LARGE_{at}": "x" * 100_000 for at in range(12)}
    text = f"""echo "$WORD" '$$ $(HOME)'; env | grep ^LARGE_ | wc -c; pwd; cd /workspace; {UNTIL_GO}"""
    assign = await master.assign(task(script(text, env=env, workdir="/workspace/$(HOME)")))
    await printed(master, assign, b"on\n")
    assert master.stdout(assign.attempt_id) == b"pa$$word $(HOME) hush $$ $(HOME)\n1200110\n/workspace/$(HOME)\non\n"
    pod = json.dumps(await pod_of(restricted, assign))
    assert [word for word in ("hush", "WORD", "echo") if word in pod] == []
    assert "hush" not in await in_pod(restricted, assign, "grep -r hush /.pistage/1/pid /pistage; touch /workspace/go")
    await master.finished(assign)


async def test_expired_watch_is_an_error_despite_http_200(
    restricted: Namespace, spare_api_server: SpareApiServer, tmp_path: Path
) -> None:
    """The spare API server knows no resource versions from before its start. The main one may still know them all."""
    kubeconfig = restricted.write_kubeconfig(tmp_path / "kubeconfig", spare_api_server.url)
    api = KubernetesApi(find_access(AgentConfig(kubeconfig=kubeconfig), {}))
    try:
        with pytest.raises(KubernetesError) as refusal:
            _ = [change async for change in api.watch("pods", {"resourceVersion": "1"})]
    finally:
        await api.close()
    assert refusal.value.status == 410


async def test_wait_reason_from_events_is_reported_without_timing_out(
    master: FakeMaster, start_agent: StartAgent, restricted: Namespace, tmp_path: Path
) -> None:
    name = f"later-{new_id().lower()}"
    mounted = {"name": "step", "volumeMounts": [{"name": "keys", "mountPath": "/keys"}]}
    spec = {"volumes": [{"name": "keys", "secret": {"secretName": name}}], "containers": [mounted]}
    await start_agent(**settings_in(restricted, kubernetes_template=template_file(tmp_path, spec)))
    hasty = await master.assign(task(script("true"), timeout_s=1.0))
    patient = await master.assign(task(script("cat /keys/key")))
    for assign in (hasty, patient):  # the agent requests events only after several seconds
        await waits_for(master, assign, f'secret "{name}" not found')
    assert master.end_of(hasty) is None
    await master.send(Cancel(attempt_id=hasty.attempt_id, reason="enough"))
    assert (await master.finished(hasty)).result.state is State.CANCELLED
    await restricted.kubectl("create", "secret", "generic", name, "--from-literal=key=there")
    assert master.stdout((await master.finished(patient)).attempt_id) == b"there"
    assert [one.reason for one in master.events if one.kind == "attempt_waits"][-1] == ""


async def test_unschedulable_pods_wait_up_to_the_pending_limit(
    master: FakeMaster, start_agent: StartAgent, restricted: Namespace
) -> None:
    agent = await start_agent(**settings_in(restricted, kubernetes_pending_max=2))
    huge = await master.assign(task(script("true"), resources=Resources(cpus_milli=900_000)))
    mounting = with_contexts(task(script("true")), mounts=(Mount(kind="volume", source="absent", target="/x"),))
    claiming = await master.assign(mounting, volumes=(Volume(name="absent", is_external=True),))
    assert (await waits_for(master, huge, "Insufficient cpu")).startswith("no node can take its pod: ")
    await waits_for(master, claiming, 'persistentvolumeclaim "absent" not found')
    result = (await master.run(task(script("true"), queue_timeout_s=1.0))).result
    assert result.failure is FailureClass.TIMEOUT
    assert result.reason.startswith("it waited for capacity for longer than its queue_timeout of 1 s")
    last = await master.assign(task(script("true")))
    await waits_for(master, last, "already has 2 pending pods")
    assert len(of_agent(await restricted.listed("pods"), agent.agent_id)) == 2
    for assign in (huge, claiming):
        await master.send(Cancel(attempt_id=assign.attempt_id, reason="enough"))
    assert (await master.finished(last)).result.state is State.SUCCEEDED
    await all_deleted(restricted, agent.agent_id)


async def test_resource_quota_sets_the_capacity_and_delays_excess_pods(
    master: FakeMaster, start_agent: StartAgent, namespace: Namespace
) -> None:
    await namespace.kubectl("create", "quota", "all", "--hard=requests.cpu=150m,requests.memory=1Gi,pods=7")
    await namespace.until("resourcequotas", lambda found: found[0]["status"].get("used"))
    await start_agent(**settings_in(namespace))
    room = info_of(master).capacity
    assert (room.cpus_milli, room.memory_bytes, room.slots) == (150, 1024 * MIB, 7)
    size = Resources(cpus_milli=100, memory_bytes=64 * MIB)
    sleeper = Service(name="db", image="busybox", command=("sleep", "1000"))
    both = task(script(UNTIL_GO), script("true", id="2", context="c2"), resources=size, services=(sleeper,))
    first = await master.assign(with_contexts(both, resources=replace(size, cpus_milli=1000)))
    await printed(master, first, b"on")
    (quota,) = await namespace.listed("resourcequotas")
    assert (quota["status"]["used"]["requests.cpu"], quota["status"]["used"]["requests.memory"]) == (
        "100m",
        str(64 * MIB),
    )
    second = await master.assign(task(script("true"), resources=size))
    assert (await waits_for(master, second, "exceeded quota")).startswith("Kubernetes has not accepted its pod yet: ")
    await in_pod(namespace, first, "touch /workspace/go")
    assert [(await master.finished(one)).result.state for one in (first, second)] == [State.SUCCEEDED] * 2


async def test_oom_kill_is_reported_even_if_the_whole_container_dies(
    master: FakeMaster, start_agent: StartAgent, restricted: Namespace
) -> None:
    """On cgroup v1 the kernel kills one process. The test then kills process 1, as the kernel does on cgroup v2.

    A killed process keeps its memory while something reads its files in /proc, as the supervisor does for a step's
    processes. A step that continued at that moment would be killed too. So the second hog runs beside an idle step.
    """
    await start_agent(**settings_in(restricted))
    hog, small = "dd if=/dev/zero of=/dev/null bs=200M count=1", Resources(memory_bytes=64 * MIB)
    alone = await master.assign(
        with_contexts(task(script(f"exec {hog}"), script("echo on", id="2", when=When.ALWAYS)), resources=small)
    )
    steps = script("mkfifo idle; echo on; read line <idle"), script("true", id="2", when=When.ALWAYS)
    whole = await master.assign(with_contexts(task(*steps), resources=small))
    await printed(master, whole, b"on")
    (status,) = (await pod_of(restricted, whole))["status"]["containerStatuses"]
    container_id = status["containerID"].rpartition("/")[2]
    with pytest.raises(AssertionError, match="exit code 137"):
        await in_pod(restricted, whole, f"exec {hog}")
    log = restricted.cluster.directory / "logs/node1-containerd.log"  # containerd learns of the kill asynchronously
    await master.until(lambda: any("TaskOOM" in one and container_id in one for one in log.read_text().splitlines()))
    os.kill(first_process_of(container_id), signal.SIGKILL)
    for assign in (alone, whole):
        result = (await master.finished(assign)).result
        assert result.reason == "step 1: killed for using more memory than its limit of 64 MiB"
        assert result.failure is FailureClass.OOM
    assert master.stdout(alone.attempt_id, "2") == master.stdout(whole.attempt_id) == b"on\n"
    assert "its whole container was killed" in master.steps_of(whole.attempt_id)["2"].result.reason


async def test_a_killed_supervisor_is_an_oom_kill_only_if_the_kernel_has_counted_one(
    master: FakeMaster, start_agent: StartAgent, restricted: Namespace
) -> None:
    await start_agent(**settings_in(restricted))
    small, hog = Resources(memory_bytes=64 * MIB), "(dd if=/dev/zero of=/dev/null bs=200M count=1) || true"
    tasks = [task(script(f"{first}; kill -9 $PPID; sleep 1000")) for first in (hog, "true")]
    assigns = [await master.assign(with_contexts(one, resources=small)) for one in tasks]
    assert [(await master.finished(one)).result.failure for one in assigns] == [FailureClass.OOM, FailureClass.LOST]


def first_process_of(container_id: str) -> int:
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            is_inside = container_id in (process / "cgroup").read_text()
            if is_inside and (process / "cmdline").read_bytes().endswith(b"\0hold\0"):
                return int(process.name)
    raise AssertionError(f"no process of the container {container_id}")


@pytest.mark.nightly("tests/system/agent/runtimes/kubernetes/test_pitfalls.py")
async def test_eviction_for_a_full_workspace_fails_the_task(
    master: FakeMaster, start_agent: StartAgent, restricted: Namespace, tmp_path: Path
) -> None:
    template = template_file(tmp_path, {"volumes": [{"name": "workspace", "emptyDir": {"sizeLimit": "1Mi"}}]})
    await start_agent(**settings_in(restricted, kubernetes_template=template))
    result = (await master.run(task(script("head -c 5000000 /dev/zero >large; trap 'exit 0' TERM; sleep 1000")))).result
    assert (result.state, "exceeds the limit" in result.reason) == (State.FAILED, True), result.reason
