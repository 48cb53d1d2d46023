"""Tests of the `kubernetes` runtime on a real cluster whose admission control changes or rejects pods.

They cover injected containers, LimitRanges, assigned user IDs, pull secrets and drained nodes.
"""

import asyncio
import json
import shutil
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from pistage.agent.runtimes.kubernetes import specs
from pistage.agent.runtimes.kubernetes.admission import PodAdmission
from pistage.agent.runtimes.kubernetes.api.client import KubernetesApi
from pistage.agent.runtimes.kubernetes.api.errors import KubernetesError
from pistage.agent.runtimes.kubernetes.api.kubeconfig import find_access
from pistage.agent.runtimes.kubernetes.checks import RIGHTS, examine_cluster
from pistage.config.services import AgentConfig
from pistage.core.model import State
from pistage.core.plans.plan import FailureClass, HealthCheck, Mount, RegistryAuth, Resources, Service, Task, Volume
from tests.support.agent.fake_master import FakeMaster, an_assign, script, task
from tests.support.agent.fixtures import StartAgent, StopAgent
from tests.support.agent.runtimes.contexts import with_contexts
from tests.support.image_archives import CONFIG, LAYER, Pusher
from tests.support.kubernetes.agents import in_pod, of_agent, pod_of, printed, settings_in, template_file, waits_for
from tests.support.kubernetes.cluster import PRIVATE_LOGIN, PRIVATE_REGISTRY, WAIT_S, Cluster, Namespace, SpareNode
from tests.support.kubernetes.webhooks import a_container, a_webhook
from tests.support.oci_images import entry, tar_of

pytestmark = pytest.mark.kubernetes
by_night = pytest.mark.nightly("tests/integration/agent/runtimes/kubernetes/test_placement.py")

UNTIL_GO = "echo on; until [ -e go ]; do sleep 0.1; done"
OWNER = specs.ObjectOwner(agent_id="A", job="job", uid="uid", program="program")
ASSIGNED = 1_000_770_000
PLAIN = task(script("true"))


async def eventually(claim: Callable[[], Awaitable[object]]) -> None:
    """Poll until `claim` holds. Admission and authorization read caches, which lag briefly behind a change."""
    async with asyncio.timeout(WAIT_S):
        while True:
            with suppress(KubernetesError):
                if await claim():
                    return
            await asyncio.sleep(0.2)


async def admitted(namespace: Namespace, work: Task, *logins: str) -> dict[str, Any]:
    settings = AgentConfig(kubeconfig=namespace.kubeconfig)
    api = KubernetesApi(find_access(settings, {}))
    try:
        return await PodAdmission(api, settings).create(an_assign(work), {}, OWNER, logins=logins, is_dry=True) or {}
    finally:
        await api.close()


async def doctor(namespace: Namespace, **more: Any) -> list[str]:
    findings = examine_cluster(AgentConfig(kubeconfig=namespace.kubeconfig, **more))
    return [f"{one.hint and 'BAD '}{one.text}" async for one in findings]


async def limit(namespace: Namespace, *items: dict[str, Any]) -> None:
    """Create a LimitRange for each item, and wait until all are enforced, which a final marker LimitRange shows on
    pods.
    """
    marker = {"defaultRequest": {"ephemeral-storage": "1234"}}
    kind = {"apiVersion": "v1", "kind": "LimitRange", "metadata": {"generateName": "sizes"}}
    await namespace.create(*(kind | {"spec": {"limits": [{"type": "Container"} | one]}} for one in (*items, marker)))

    async def is_marked() -> bool:
        return "ephemeral-storage" in json.dumps(await admitted(namespace, PLAIN))

    await eventually(is_marked)


def reserving(cpus_milli: int) -> Task:
    size = Resources(cpus_milli=cpus_milli)
    return with_contexts(task(script("true"), resources=size), resources=size)


def cpu(**bounds: str) -> dict[str, Any]:
    return {key: {"cpu": amount} for key, amount in bounds.items()}


async def test_injected_container_fails_a_task_only_if_it_blocks_the_pod(
    master: FakeMaster, start_agent: StartAgent, namespace: Namespace
) -> None:
    absent = a_container("absent", "true", image="busybox:missing")

    def inject(name: str, spec: dict[str, Any]) -> None:
        if name == "blocked":
            spec["initContainers"] = [absent | {"restartPolicy": "Always"}]
        else:
            spec["initContainers"] = [a_container("setup", "true")]
            spec["containers"] = [a_container("fails", "exit 3"), absent, *spec["containers"], a_container("ends", ":")]

    async with a_webhook(namespace, inject):
        await start_agent(**settings_in(namespace))
        steps = script(UNTIL_GO), script("true", id="2")
        well, blocked = [await master.assign(task(*steps, name=one)) for one in ("well", "blocked")]
        result = (await master.finished(blocked)).result
        assert result.failure is FailureClass.PULL
        assert "init container absent" in result.reason and "image busybox:missing could not" in result.reason
        await printed(master, well, b"on")
        await namespace.until("pods", lambda pods: '"exitCode": 3' in json.dumps(pods))
        await in_pod(namespace, well, "touch /workspace/go")
        assert (await master.finished(well)).result.state is State.SUCCEEDED
        said = "a pod is admitted, as user 1000, with other containers: setup, fails, absent, ends"
        assert said in await doctor(namespace)


async def test_doctor_detects_a_webhook_that_shares_the_process_namespace(namespace: Namespace) -> None:
    async with a_webhook(namespace, lambda _, spec: spec.update(shareProcessNamespace=True)):
        assert "BAD a pod is admitted with shareProcessNamespace" in await doctor(namespace)


@by_night
async def test_init_containers_are_awaited_unless_they_keep_failing(
    master: FakeMaster, start_agent: StartAgent, namespace: Namespace
) -> None:
    shared = {"volumeMounts": [{"name": "workspace-c1", "mountPath": "/w"}]}
    hog = "until [ -e /w/hog ]; do sleep 0.1; done; exec dd if=/dev/zero of=/dev/null bs=200M"
    small = {"resources": {"limits": {"memory": "32Mi"}}, "restartPolicy": "Always"}
    never = {"startupProbe": {"exec": {"command": ["false"]}}, "restartPolicy": "Always"}
    injected = {
        "once": a_container("once", "test -e /w/tried || { touch /w/tried; exit 1; }", **shared),
        "slow": a_container("slow", "until [ -e /w/go ]; do sleep 0.1; done", **shared),
        "hog": a_container("hog", hog, **shared, **small),
        "fails": a_container("fails", "echo no vault >/dev/termination-log; exit 7"),
        "unready": a_container("unready", "exit 8", **never),
        "root": a_container("root", "true", securityContext=specs.RESTRICTED),
        "typo": a_container("typo", "", command=["no-such-program"]),
    }
    lost = {"fails": "exit code 7: no vault", "unready": "exit code 8", "root": "run as root", "typo": "no-such-prog"}
    async with a_webhook(namespace, lambda name, spec: spec.update(initContainers=[injected[name]])):
        await start_agent(**settings_in(namespace))
        texts = dict.fromkeys(injected, "true") | {"hog": f"touch hog; {UNTIL_GO}"}
        assigns = {name: await master.assign(task(script(text), name=name)) for name, text in texts.items()}
        for name, said in lost.items():
            result = (await master.finished(assigns.pop(name))).result
            assert result.state is State.LOST
            assert f"init container {name} " in result.reason and said in result.reason
        await waits_for(master, assigns["slow"], "waits for the init container slow: Started")
        slow = specs.pod_name(assigns["slow"])
        await namespace.kubectl(
            "wait", "pod", slow, "--for=jsonpath={.status.initContainerStatuses[0].state.running}", "--timeout=5m"
        )
        with suppress(AssertionError):  # the container may end before the exec does
            await namespace.kubectl("exec", slow, "--container=slow", "--", "touch", "/w/go")
        await namespace.until("pods", lambda pods: '"exitCode": 137' in json.dumps(pods))
        await in_pod(namespace, assigns["hog"], "touch /workspace/go")
        assert [(await master.finished(one)).result.state for one in assigns.values()] == [State.SUCCEEDED] * 3


@by_night
@pytest.mark.parametrize("is_own", [True, False])
async def test_ephemeral_storage_eviction_fails_a_task_only_for_its_own_limit(
    master: FakeMaster, start_agent: StartAgent, restricted: Namespace, tmp_path: Path, is_own: bool
) -> None:
    small = {"resources": {"limits": {"ephemeral-storage": "2Mi"}}}
    fill, stubborn = "head -c 9000000 /dev/zero >/tmp/large;", "trap '' TERM; sleep 1000"
    sidecar = a_container("proxy", fill * (not is_own) + stubborn, restartPolicy="Always", **({} if is_own else small))
    spec = {"initContainers": [sidecar], "containers": [{"name": "step", **(small if is_own else {})}]}
    await start_agent(**settings_in(restricted, kubernetes_template=template_file(tmp_path, spec)))
    result = (await master.run(task(script(fill * is_own + stubborn)))).result
    assert (result.state, "Evicted" in result.reason) == (State.FAILED if is_own else State.LOST, True), result.reason
    assert is_own or "the limit belongs to proxy" in result.reason


@by_night
async def test_disk_limit_eviction_is_detected_even_if_the_pod_succeeded(
    master: FakeMaster, start_agent: StartAgent, stop_agent: StopAgent, namespace: Namespace, tmp_path: Path
) -> None:
    template = template_file(tmp_path, {"volumes": [{"name": "workspace", "emptyDir": {"sizeLimit": "1Mi"}}]})
    agent = await start_agent(**settings_in(namespace, kubernetes_template=template))
    await printed(master, assign := await master.assign(task(script(UNTIL_GO))), b"on")
    await stop_agent(agent)  # without its exec, the supervisor exits with 0
    await in_pod(namespace, assign, "head -c 5000000 /dev/zero >/workspace/large")
    await namespace.until("pods", lambda pods: pods[0]["status"]["phase"] != "Running")
    await start_agent(**settings_in(namespace))
    result = (await master.finished(assign)).result
    assert (result.state, "exceeds the limit" in result.reason) == (State.FAILED, True), result.reason


@pytest.mark.parametrize(
    ("items", "expected"),
    [
        ([cpu(min="50m", defaultRequest="100m", default="500m")], "100m | 200m 100m | 50m | 800m"),
        ([cpu(max="4")], "10m | 200m 0 | 5m | 800m"),
        ([cpu(default="1100m", defaultRequest="20m", maxLimitRequestRatio="1.1")], "1001m | 200m 1001m | 5m | 1001m"),
        ([cpu(min="20m", max="2"), cpu(min="60m", max="1")], "60m | 200m 60m | 60m | 800m"),
        ([cpu(min="300m") | {"type": "Pod"}, {"min": {"memory": "64Mi"}}], "300m | 300m 0 | 300m | 800m"),
    ],
)
async def test_pod_resources_are_adjusted_to_limit_ranges(
    namespace: Namespace, items: list[Any], expected: str
) -> None:
    await limit(namespace, *items)
    served = replace(reserving(200), services=(Service(name="db", image="busybox"),))
    works = PLAIN, served, reserving(5), replace(PLAIN, resources=Resources(cpus_milli=800))
    pods = [(await admitted(namespace, one))["spec"]["containers"] for one in works]
    assert " | ".join(" ".join(one["resources"]["requests"]["cpu"] for one in pod) for pod in pods) == expected
    assert "BAD" not in str(await doctor(namespace))


async def test_single_container_limit_is_raised_to_the_pod_minimum_of_a_limit_range(namespace: Namespace) -> None:
    await limit(namespace, cpu(min="300m") | {"type": "Pod"})
    small = Service(name="db", image="busybox", cpus_milli=50)
    pod = await admitted(namespace, replace(PLAIN, services=(small,), resources=small.resources))
    assert [one["resources"].get("limits", {}).get("cpu") for one in pod["spec"]["containers"]] == [None, "300m"]


async def test_new_limit_range_applies_immediately_with_helpful_errors(namespace: Namespace) -> None:
    settings = AgentConfig(kubeconfig=namespace.kubeconfig)
    api = KubernetesApi(find_access(settings, {}))
    try:
        admission = PodAdmission(api, settings)
        assert await admission.create(an_assign(PLAIN), {}, OWNER, is_dry=True)
        await limit(namespace, cpu(min="1m", max="1"))
        served = replace(PLAIN, services=(Service(name="db", image="busybox"),))
        assert await admission.create(an_assign(served), {}, OWNER, is_dry=True)
    finally:
        await api.close()
    with pytest.raises(KubernetesError, match="per Container is 1, but limit is 2; set `resources` in the task"):
        await admitted(namespace, reserving(2000))

    async def has_lost_the_right() -> bool:
        return (await doctor(namespace))[1].startswith("the agent may not list limitranges")

    removal = [{"op": "remove", "path": f"/rules/{[one[1] for one in RIGHTS].index('limitranges')}"}]
    await namespace.kubectl("patch", "role", "agent", "--type=json", f"--patch={json.dumps(removal)}")
    await eventually(has_lost_the_right)
    (bad,) = [one for one in await doctor(namespace) if one.startswith("BAD")]
    assert "a pod with a service is refused" in bad and "let the agent's Role list limitranges" in bad


async def test_error_for_a_volume_outside_a_limit_range_names_the_setting(
    master: FakeMaster, start_agent: StartAgent, namespace: Namespace
) -> None:
    await limit(namespace, {"type": "PersistentVolumeClaim", "max": {"storage": "1Mi"}})
    await start_agent(**settings_in(namespace))
    work = with_contexts(PLAIN, mounts=(Mount(kind="volume", source="v", target="/v"),))
    assert "set kubernetes_volume_size" in (await master.run(work, volumes=(Volume(name="v"),))).result.reason


async def test_user_ids_assigned_by_the_namespace_are_used(
    master: FakeMaster, start_agent: StartAgent, namespace: Namespace
) -> None:
    def assign_ids(name: str, spec: dict[str, Any]) -> str | None:
        if name == "demanding":
            return None if "runAsUser" in json.dumps(spec) else "name a user"
        ids = {one["securityContext"].setdefault("runAsUser", ASSIGNED) for one in spec["containers"]}
        ids.add(spec["securityContext"].setdefault("fsGroup", ASSIGNED + 1))
        return f"{min(ids)} is out of range" if min(ids) < ASSIGNED else "not this one" if name == "banned" else None

    async with a_webhook(namespace, assign_ids):
        await start_agent(**settings_in(namespace))
        assert "not this one" in (await master.run(replace(PLAIN, name="banned"))).result.reason
        assert (await master.run(task(script("true", user="70")))).result.reason.endswith("70 is out of range")
        mounts = (Mount(kind="volume", source="v", target="/v"),)
        work = with_contexts(task(script("touch a ~/a /v/a; id -u; stat -c%g a")), mounts=mounts)
        end = await master.run(work, volumes=(Volume(name="v"),))
        assert master.stdout(end.attempt_id) == b"%d\n%d\n" % (ASSIGNED, ASSIGNED + 1), end.result
        assert '"runAsUser": 1000,' in json.dumps(await admitted(namespace, replace(PLAIN, name="demanding")))
        assert f"a pod is admitted, as user {ASSIGNED}" in await doctor(namespace)
        (problem,) = (one for one in await doctor(namespace, kubernetes_user=1000) if one.startswith("BAD "))
        assert problem.endswith("1000 is out of range")


async def test_step_can_run_as_a_ten_digit_user_id(
    master: FakeMaster, start_agent: StartAgent, restricted: Namespace
) -> None:
    await start_agent(**settings_in(restricted))
    end = await master.run(task(script("id -u; id -g", user=f"{ASSIGNED}:{2**31 - 1}")))
    assert master.stdout(end.attempt_id) == b"%d\n%d\n" % (ASSIGNED, 2**31 - 1), end.result
    assert "(kubernetes_security)" in (await master.run(task(script("true", user=str(2**31))))).result.reason


async def test_admission_policy_sees_the_pull_secret_of_a_pod(namespace: Namespace) -> None:
    def verify_image(_: str, spec: dict[str, Any]) -> str | None:
        if spec["containers"][0]["securityContext"].setdefault("runAsUser", ASSIGNED) != ASSIGNED:
            return "out of range"
        return None if spec.get("imagePullSecrets") else "the image cannot be verified"

    async with a_webhook(namespace, verify_image):
        assert (await admitted(namespace, PLAIN, "login"))["spec"]["imagePullSecrets"] == [{"name": "login"}]


async def test_registry_login_is_added_to_the_service_account_pull_secrets(
    master: FakeMaster, start_agent: StartAgent, namespace: Namespace, tmp_path: Path
) -> None:
    async def has_secret() -> bool:
        return "imagePullSecrets" in (await admitted(namespace, PLAIN))["spec"]

    login = [f"--docker-{key}={value}" for key, value in (PRIVATE_LOGIN | {"server": PRIVATE_REGISTRY}).items()]
    await namespace.kubectl("create", "secret", "docker-registry", "private", *login)
    await namespace.kubectl("patch", "serviceaccount", "default", '--patch={"imagePullSecrets": [{"name": "private"}]}')
    await eventually(has_secret)
    always = template_file(tmp_path, {"containers": [{"name": "step", "imagePullPolicy": "Always"}]})
    await start_agent(**settings_in(namespace, kubernetes_template=always))
    work = task(script("true"), script("true", id="2", context="c2"), image=f"{PRIVATE_REGISTRY}/library/busybox")
    public = replace(work.contexts[0], image="busybox", auth=RegistryAuth(username="reader", password="of-the-hub"))
    result = (await master.run(replace(work, contexts=(public, work.contexts[1])))).result
    assert result.state is State.SUCCEEDED, result.reason


def database_image(cluster: Cluster) -> str:
    """Push an image without `USER` and return its name.

    User 70 owns three directories: a world-writable empty one, one with a database, and one that others cannot write
    to.
    """
    shell = Path(shutil.which("busybox") or "").read_bytes()
    files = [entry(f"bin/{name}", shell, mode=0o755) for name in ("sh", "stat", "ls", "id")]
    files.append(entry("etc/passwd", b"postgres:x:70:70::/:/bin/sh\n"))
    files += [entry(name, uid=70, mode=0o1777) for name in ("empty/", "full/", "full/PG_VERSION")]
    pusher = Pusher(f"{cluster.address}:5000")
    layer = pusher.blob("owned-data", tar_of(*files, entry("closed/", uid=70)), LAYER)
    config = {"Env": ["PATH=/bin", "PGDATA=/empty"], "Volumes": {"/closed": {}}, "WorkingDir": "/closed"}
    about = {"os": "linux", "config": config, "rootfs": {"type": "layers", "diff_ids": [layer["digest"]]}}
    stored = pusher.blob("owned-data", json.dumps(about | {"architecture": "amd64"}).encode(), CONFIG)
    tag = stored["digest"][-12:]  # a unique tag, because nodes cache pulled images
    pusher.manifest("owned-data", tag, config=stored, layers=[layer])
    return f"registry.example.org/owned-data:{tag}"


async def test_database_service_gets_a_writable_directory_or_a_hint_to_set_its_user(
    master: FakeMaster, start_agent: StartAgent, restricted: Namespace
) -> None:
    image = await asyncio.to_thread(database_image, restricted.cluster)

    def database(name: str, directory: str, workdir: str = specs.HOME, **more: Any) -> Service:
        command = ("sh", "-c", 'mkdir -p "$PGDATA" && chmod 700 "$PGDATA" && touch dump "$PGDATA/up" && sleep 1000')
        health = HealthCheck(command=f"ls {directory}/up {workdir}/dump", interval_s=0.5, retries=1000)
        return Service(name=name, image=image, command=command, health=health, **more)

    await start_agent(**settings_in(restricted))
    services = (
        database("a", "/empty/pgdata"),
        database("b", "/empty", "/closed", user="70"),
        database("c", "/empty/pgdata", "/closed", mounts=(Mount(kind="volume", source="v", target="/closed"),)),
    )
    fresh = await master.assign(replace(PLAIN, services=services), volumes=(Volume(name="v"),))
    full = await master.run(replace(PLAIN, services=(database("db", "/full/pgdata", env={"PGDATA": "/full"}),)))
    assert full.result.reason.endswith(
        'as user 1000, but its image expects another user: give the service `user: "70"`'
    )
    assert (await master.finished(fresh)).result.state is State.SUCCEEDED


async def test_database_with_an_unnamed_user_gets_pguser_for_its_health_check(
    master: FakeMaster, start_agent: StartAgent, restricted: Namespace
) -> None:
    image = await asyncio.to_thread(database_image, restricted.cluster)

    def database(name: str, role: str, **more: Any) -> Service:
        health = HealthCheck(command=f'test "$PGUSER" = "{role}"', interval_s=0.1, retries=1)
        return Service(name=name, image=image, command=("sh", "-c", "sleep 1000"), health=health, **more)

    await start_agent(**settings_in(restricted))
    services = database("a", "postgres"), database("b", "shop", env={"PGUSER": "shop"}), database("c", "", user="70")
    result = (await master.run(replace(PLAIN, services=services))).result
    assert result.state is State.SUCCEEDED, result.reason


async def test_kubectl_drain_accepts_task_pods_even_after_an_agent_restart(
    master: FakeMaster, start_agent: StartAgent, stop_agent: StopAgent, restricted: Namespace
) -> None:
    agent = await start_agent(**settings_in(restricted))
    await printed(master, first := await master.assign(task(script(UNTIL_GO))), b"on")
    await stop_agent(agent)
    await start_agent(**settings_in(restricted))
    await printed(master, second := await master.assign(task(script(UNTIL_GO))), b"on")
    (program,) = of_agent(await restricted.listed("configmaps"), agent.agent_id)
    ours = f"--pod-selector=pistage/agent={agent.agent_id}"
    said = await restricted.kubectl("drain", "node1", "--delete-emptydir-data", "--dry-run=client", ours)
    for assign in (first, second):
        assert specs.pod_name(assign) in said
        assert (await pod_of(restricted, assign))["metadata"]["ownerReferences"][1]["uid"] == program["metadata"]["uid"]
        await in_pod(restricted, assign, "touch /workspace/go")
        assert (await master.finished(assign)).result.state is State.SUCCEEDED


@pytest.mark.nightly("tests/system/agent/runtimes/kubernetes/test_admission.py")
async def test_node_drain_evicts_a_task_unless_a_disruption_budget_applies(
    master: FakeMaster, start_agent: StartAgent, namespace: Namespace, spare_node: SpareNode, tmp_path: Path
) -> None:
    there = spare_node.placement | {"nodeSelector": {"kubernetes.io/hostname": spare_node.name}}
    await start_agent(**settings_in(namespace, kubernetes_template=template_file(tmp_path, there)))
    await printed(master, assign := await master.assign(task(script(UNTIL_GO))), b"on")
    await namespace.kubectl(
        "create", "pdb", "tasks", "--selector=app.kubernetes.io/managed-by=pistage", "--min-available=1000000"
    )
    await namespace.until("pdb", lambda found: found[0]["status"]["currentHealthy"])
    drain = ("drain", spare_node.name, "--delete-emptydir-data", f"--pod-selector=pistage/attempt={assign.attempt_id}")
    with pytest.raises(AssertionError, match="disruption budget"):
        await namespace.kubectl(*drain, "--timeout=10s")
    await namespace.kubectl("delete", "pdb", "tasks")
    await namespace.kubectl(*drain)
    result = (await master.finished(assign)).result
    assert (result.state, "EvictionByEvictionAPI" in result.reason) == (State.LOST, True), result.reason
