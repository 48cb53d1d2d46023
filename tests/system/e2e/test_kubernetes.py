"""End-to-end tests on a real Kubernetes cluster.

They cover the example pipelines from the original specification (seed examples), the `why` and `doctor` commands, and
failed or partitioned nodes.
"""

import asyncio
import json
import os
import signal
from pathlib import Path
from typing import Any

import pytest

from pistage.core.definition import checked_pipeline_name
from tests.support import program
from tests.support.e2e.fleets import a_fleet, all_ended, attempts_of
from tests.support.e2e.processes import a_cluster, output_of, until
from tests.support.kubernetes.agents import flags_in, template_file, with_directory
from tests.support.kubernetes.cluster import Cluster, Namespace
from tests.support.master.fakes import Api
from tests.support.paths import SEEDS

pytestmark = pytest.mark.kubernetes

CLONING = (
    "clone-repo-fixed",
    "clone-pistages",
    "build-with-image",
    "clone-repo-or-pistages",
    "build-with-default",
    "build-inherits-image",
    "build-and-lint",
)
_BEAT = 'echo "$PISTAGE_ATTEMPT" >>"/beats/$PISTAGE_TASK"; sleep 0.1'
#: A heartbeat script whose first attempt never finishes.
BEATS = f'while [ "$PISTAGE_ATTEMPT" = 1 ]; do {_BEAT}; done; for n in $(seq 20); do {_BEAT}; done; echo done'


async def register(api: Api, name: str, text: bytes | None = None) -> None:
    text = text or (SEEDS / f"{name}.yaml").read_bytes()
    status, put = await api.call("PUT", f"/api/v1/actions/{checked_pipeline_name(text)}", data=text)
    assert status in {200, 201}, put


@pytest.mark.nightly("tests/system/e2e/test_seed_examples.py")
async def test_seed_examples_run_unchanged_on_kubernetes(baseline: Namespace, tmp_path: Path) -> None:
    """Root is allowed, because one example runs `ping`."""
    async with a_cluster(tmp_path, "kubernetes", tuple(flags_in(baseline, kubernetes_security="baseline"))) as (_, api):
        for name in ("clone-repo-fixed", "clone-pistages", "clone-repo-or-pistages", "sleep"):
            await register(api, name)
        ids = {name: (await api.submit((SEEDS / f"{name}.yaml").read_text()))["id"] for name in (*CLONING, "ping")}
        ids["json"] = (await api.submit((SEEDS / "test.json").read_text()))["id"]
        await register(api, "clone-repo")
        ids["build-with-repo"] = (await api.submit((SEEDS / "build-with-repo.yaml").read_text()))["id"]
        runs = dict(zip(ids, await all_ended(api, list(ids.values())), strict=True))
        assert {name: run["reason"] for name, run in runs.items() if run["state"] != "succeeded"} == {}
        for name in CLONING:
            assert b"Cloning into 'pistages'" in await output_of(api, ids[name], stream="stderr"), name
        assert b"Cloning into 'aa'" in await output_of(api, ids["build-with-repo"], stream="stderr")
        assert sorted((await output_of(api, ids["build-and-lint"])).splitlines()) == [b"make: build", b"make: lint"]
        assert await output_of(api, ids["json"]) == b"java-pipeline 1.0.1 in /workspace with: --defaults\n"
        for task in runs["ping"]["tasks"]:
            assert len({step["container"] for step in task["attempts"][0]["steps"]}) == 1


async def test_why_explains_pending_and_impossible_pods(restricted: Namespace, tmp_path: Path) -> None:
    definition = """
name: Waits
image: busybox
uses:
  huge: {resources: {cpus: 900}, run: 'true'}
  root: {user: root, run: 'true'}
  legs: {matrix: {pool: [large]}, agent: 'pool={{ .matrix.pool }}', run: 'true'}
"""
    template = template_file(tmp_path, {}, **{"pool=large": {"nodeSelector": {"size": "large"}}})
    async with a_cluster(tmp_path, "kubernetes", tuple(flags_in(restricted, kubernetes_template=template))) as (
        owned,
        api,
    ):
        run_id = (await api.submit(definition)).pop("id")

        async def do_both_wait() -> bool:
            return sum("no node" in task["reason"] for task in (await api.run(run_id))["tasks"]) == 2

        await until(do_both_wait)
        said = (await owned.cli("why", run_id))[1].decode()
        lines = {line.split()[0]: line for line in said.splitlines()}
        assert "  waits on " in lines["huge"] and "no node can take its pod: 0/" in lines["huge"], said
        assert (
            "Insufficient cpu" in lines["huge"] and "didn't match Pod's node affinity/selector" in lines["legs:large"]
        )
        assert "runs each container as one user, given by number and not root" in said
        assert (await owned.cli("cancel", run_id))[0] == 0
        assert (await all_ended(api, [run_id]))[0]["state"] == "cancelled"


async def test_colocated_tasks_over_a_quota_move_to_another_agent_together(
    kubernetes: Cluster, restricted: Namespace, tmp_path: Path
) -> None:
    tasks = {"write": {"run": "touch /data/a"}, "read": {"needs": "write", "run": "ls /data/a"}}
    definition = {"name": "Moves", "image": "busybox", "retry": 0, "volumes": ["data:/data"], "tasks": tasks}
    async with kubernetes.namespace(tmp_path) as small, a_fleet(tmp_path) as (fleet, api):
        await small.kubectl("create", "quota", "small", "--hard=requests.cpu=1m")
        await small.until("resourcequotas", lambda found: found[0]["status"].get("used"))
        fleet.start_agent(*flags_in(small), name="small", runtime="kubernetes")
        run_id = (await api.submit(json.dumps(definition)))["id"]

        async def is_above_quota() -> bool:
            return any("exceeded quota" in task["reason"] for task in (await api.run(run_id))["tasks"])

        await until(is_above_quota)
        assert await small.listed("persistentvolumeclaims")
        fleet.start_agent(*flags_in(restricted), name="large", runtime="kubernetes")
        (run,) = await all_ended(api, [run_id])
        assert run["state"] == "succeeded", run
        assert [one["agent_name"] for one in attempts_of(run)] == ["small", "large", "large"]
        await small.until("pods,persistentvolumeclaims", lambda found: not found)


async def test_task_on_a_failed_node_is_retried_without_overlap(kubernetes: Cluster, tmp_path: Path) -> None:
    """An exec reports `Success` when its node dies and hangs in a partition, where even a deleted pod keeps running.

    Each attempt appends its number to a file on this machine, which a partitioned node can still write to.
    """
    beats = tmp_path / "beats"
    beats.mkdir()
    beats.chmod(0o777)
    where = {"killed": "doomed", "cut": "apart", "deleted": "apart"}
    uses = {name: {"agent": label, "run": BEATS} for name, label in where.items()}

    def beats_of(name: str) -> list[str]:
        return (beats / name).read_text().split() if (beats / name).exists() else []

    async with (
        kubernetes.namespace(tmp_path, security="privileged") as namespace,
        kubernetes.spare_node() as doomed,
        kubernetes.spare_node() as apart,
    ):
        template = template_file(
            tmp_path, with_directory(beats, "/beats"), doomed=doomed.placement, apart=apart.placement
        )
        flags = flags_in(namespace, kubernetes_template=template, kubernetes_lease=30)
        async with a_cluster(tmp_path, "kubernetes", tuple(flags)) as (_, api):
            run_id = (await api.submit(json.dumps({"name": "Beats", "image": "busybox", "uses": uses})))["id"]
            await until(lambda: all(map(beats_of, where)))
            pods = {one["metadata"]["annotations"]["pistage/task"]: one for one in await namespace.listed("pods")}
            assert [pods[name]["spec"]["nodeName"] for name in where] == [doomed.name, apart.name, apart.name]
            await kubernetes.kubectl("cordon", doomed.name, apart.name)
            await asyncio.gather(doomed.kill(), apart.cut())
            await namespace.kubectl("delete", "pod", pods["deleted"]["metadata"]["name"], "--force", "--wait=false")
            (run,) = await all_ended(api, [run_id])
            assert run["state"] == "succeeded", run
            for task in run["tasks"]:
                name, first = task["name"], task["attempts"][0]
                assert [one["state"] for one in task["attempts"]] == ["lost", "succeeded"], task
                assert ("was deleted" if name == "deleted" else "did not answer") in first["reason"]
                assert beats_of(name) == ["1"] * beats_of(name).count("1") + ["2"] * 20
                assert await output_of(api, run_id, task=name) == b"done\n"
            assert len(attempts_of(run)) == 6
            await namespace.until("pods", lambda found: not found)


@pytest.mark.nightly("tests/system/agent/runtimes/kubernetes/test_fault_tolerance.py")
@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
async def test_pod_of_a_lost_agent_stops_before_the_task_is_reassigned(
    kubernetes: Cluster, tmp_path: Path, fault: signal.Signals
) -> None:
    beats = tmp_path / "beats"
    beats.mkdir()
    beats.chmod(0o777)
    async with (
        kubernetes.namespace(tmp_path, security="privileged") as namespace,
        a_fleet(tmp_path, master_flags=("--lease", "5s")) as (fleet, api),
    ):
        template = template_file(tmp_path, with_directory(beats, "/beats"))
        flags = flags_in(namespace, kubernetes_template=template, kubernetes_lease=30)
        fleet.start_agent(*flags, name="first", runtime="kubernetes")
        run = await api.submit(json.dumps({"name": "Beats", "image": "busybox", "uses": {"main": {"run": BEATS}}}))
        await until((beats / "main").exists)
        fleet.running["first"].send_signal(fault)
        fleet.start_agent(*flags, name="second", runtime="kubernetes")
        (run,) = await all_ended(api, [run["id"]])
        fleet.kill("first")
    assert [(one["state"], one["agent_name"]) for one in attempts_of(run)] == [
        ("lost", "first"),
        ("succeeded", "second"),
    ]
    seen = (beats / "main").read_text().split()
    assert seen == ["1"] * seen.count("1") + ["2"] * 20


async def test_doctor_and_a_local_run_work_against_kubernetes(kubernetes: Cluster, tmp_path: Path) -> None:
    async with kubernetes.namespace(tmp_path) as namespace:
        clean = {name: value for name, value in os.environ.items() if not name.startswith("PISTAGE_")}
        environ = clean | {"KUBECONFIG": str(namespace.kubeconfig), "PISTAGE_DATA_DIR": str(tmp_path / "home")}

        async def doctor(**more: str) -> tuple[int, list[Any]]:
            code, out, _ = await program.call(("doctor", "--kubernetes", "-o", "json"), environ | more)
            return code, [(one["name"], one["text"]) for one in json.loads(out) if one["verdict"] == "bad"]

        assert await doctor() == (0, [])
        assert await namespace.listed("pods,jobs") == []
        (tmp_path / "hello.yaml").write_text("name: Hello\nimage: busybox\nrun: id -u\n")
        patient = environ | {"PISTAGE_KUBERNETES_LEASE": "4m", "PISTAGE_KUBERNETES_USER": "4321"}
        patient["PISTAGE_REGISTRY_MIRRORS"] = json.dumps(kubernetes.mirrors)
        code, out, err = await program.call(("run", "--runtime", "kubernetes", str(tmp_path / "hello.yaml")), patient)
        assert (code, b"4321\n" in out) == (0, True), err
        removal = json.dumps([{"op": "remove", "path": "/rules/1"}])
        await namespace.kubectl("patch", "role", "agent", "--type=json", f"--patch={removal}")
        code, (rights, admission) = await doctor(PISTAGE_KUBERNETES_SECURITY="baseline")
        assert (code, rights) == (1, ("rights", "the agent may not create pods/exec, get pods/exec"))
        assert admission[1].startswith("a pod is refused: ") and 'violates PodSecurity "restricted' in admission[1]
