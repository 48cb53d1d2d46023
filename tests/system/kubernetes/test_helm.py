"""Tests of the Helm chart: its rendered objects, and a release on a real cluster from installation to restore."""

import asyncio
import base64
import json
import os
import re
import shutil
import textwrap
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
import yaml

from pistage import __version__
from pistage.agent.runtimes.kubernetes.checks import RIGHTS
from pistage.client import Client
from pistage.client.aio import AioNetwork
from pistage.client.backup import BackupCalls
from pistage.client.tls import MASTERS_NAME
from pistage.client.values import Selection
from pistage.config.layers import load
from pistage.config.services import AgentConfig, MasterConfig
from pistage.master.tls.certificates import read_authorities
from tests.support.e2e.processes import until
from tests.support.e2e.retries import AFTER_LOSSES
from tests.support.kubernetes.cluster import WAIT_S, Cluster, Namespace
from tests.support.kubernetes.cluster import output_of as printed_by
from tests.support.kubernetes.own_image import push_own_image
from tests.support.paths import ROOT
from tests.support.ports import free_port

pytestmark = pytest.mark.kubernetes

CHART = ROOT / "conf/deploy/helm"
EXTRAS: dict[str, Any] = {
    "existingSecret": "own",
    "backup": {"claim": "backups"},
    "maintenance": {"enabled": True},
    "serviceMonitor": {"enabled": True, "caConfigMap": "ca"},
}


async def rendered(cluster: Cluster, chart: Path = CHART, **values: Any) -> dict[str, Any]:
    text = await cluster.helm("template", "pistage", str(chart), "--namespace=ci", values={"image": "i"} | values)
    return {f"{one['kind']}/{one['metadata']['name']}": one for one in yaml.safe_load_all(text) if one}


async def test_agent_gets_the_login_of_the_scratch_registry(kubernetes: Cluster) -> None:
    made = await rendered(kubernetes, agent={"scratchRegistry": {"name": "r.ci/scratch", "secret": "own"}})
    settings = yaml.safe_load(made["ConfigMap/pistage-agent"]["data"]["agent.yaml"])
    pod = made["StatefulSet/pistage-agent"]["spec"]["template"]["spec"]
    (volume,) = (one for one in pod["volumes"] if one.get("secret", {}).get("secretName") == "own")
    (mount,) = (one for one in pod["containers"][0]["volumeMounts"] if one["name"] == volume["name"])
    assert settings["kubernetes_scratch_registry"] == "r.ci/scratch"
    assert settings["kubernetes_scratch_login_file"] == f"{mount['mountPath']}/{volume['secret']['items'][0]['path']}"


async def test_agent_gets_its_rights_without_access_to_the_cluster_key(kubernetes: Cluster) -> None:
    made = await rendered(kubernetes)
    role = made["Role/pistage-agent"]
    assert [(*rule["apiGroups"], *rule["resources"], tuple(rule["verbs"])) for rule in role["rules"]] == list(RIGHTS)
    assert (role["metadata"]["namespace"], made["Secret/pistage"]["metadata"]["namespace"]) == ("ci-tasks", "ci")
    assert made["Namespace/ci-tasks"]["metadata"]["labels"]["pod-security.kubernetes.io/enforce"] == "restricted"
    assert made["Namespace/ci-tasks"]["metadata"]["annotations"] == {"helm.sh/resource-policy": "keep"}
    (agent,) = made["StatefulSet/pistage-agent"]["spec"]["template"]["spec"]["containers"]
    assert "cluster-key" not in json.dumps(agent)
    about = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert about["version"] == about["appVersion"] == __version__


@pytest.mark.parametrize(("is_allowed", "level"), [(True, "privileged"), (False, "baseline")])
async def test_namespace_admits_privileged_pods_only_for_private_engines(
    kubernetes: Cluster, *, is_allowed: bool, level: str
) -> None:
    made = await rendered(
        kubernetes, agent={"settings": {"kubernetes_security": "baseline", "allow_docker": is_allowed}}
    )
    assert made["Namespace/ci-tasks"]["metadata"]["labels"]["pod-security.kubernetes.io/enforce"] == level


async def test_example_values_in_the_manual_render_valid_settings(kubernetes: Cluster, tmp_path: Path) -> None:
    example = (ROOT / "docs/operations/helm.md").read_text().partition("```yaml\n")[2].partition("```")[0]
    made = await rendered(kubernetes, **yaml.safe_load(example))
    for role in ("master", "agent"):
        (tmp_path / role).write_text(made[f"ConfigMap/pistage-{role}"]["data"][f"{role}.yaml"])
    master = load(MasterConfig, environ={}, file=tmp_path / "master").settings
    agent = load(AgentConfig, environ={}, file=tmp_path / "agent").settings
    assert (master.public_url, master.tls, len(master.peers)) == ("https://ci.example.org", "on", 3)
    assert (agent.masters, agent.slots, agent.allow_untrusted) == (master.peers, 200, False)
    assert (master.advertise, agent.health_listen) == (master.peers[0], ":8471")
    assert "PodDisruptionBudget/pistage-master" in made and "Ingress/pistage" in made


async def test_single_master_with_an_existing_secret_renders_minimal_objects(kubernetes: Cluster) -> None:
    made = await rendered(kubernetes, master={"replicas": 1}, agent={"replicas": 0}, existingSecret="own")
    assert sorted(made) == [
        "ConfigMap/pistage-master",
        "Service/pistage",
        "Service/pistage-master-0",
        "StatefulSet/pistage-master",
    ]
    assert '"secretName": "own"' in json.dumps(made)


def pods_in(made: dict[str, Any]) -> dict[str, Any]:
    specs = {name: one["spec"].get("jobTemplate", one)["spec"] for name, one in made.items() if "spec" in one}
    return {name.rpartition("-")[2]: spec["template"]["spec"] for name, spec in specs.items() if "template" in spec}


def with_former_lease(values: dict[str, Any]) -> dict[str, Any]:
    """Add the lease that the charts up to 0.7.0 set, and that `helm upgrade --reuse-values` keeps."""
    master = values.get("master", {})
    return values | {"master": master | {"settings": master.get("settings", {}) | {"lease": "60s"}}}


@pytest.mark.parametrize("values", [{"existingSecret": "own"}, EXTRAS])
async def test_upgrade_with_values_of_an_old_chart_omits_only_the_health_probes(
    kubernetes: Cluster, tmp_path: Path, values: dict[str, Any]
) -> None:
    reused = shutil.copytree(CHART, tmp_path / "chart")
    shutil.copy(ROOT / "tests/released/chart-values-a0cac2ee.yaml", reused / "values.yaml")
    made = await rendered(kubernetes, reused, **values)
    assert made == await rendered(kubernetes, agent={"healthPort": 0}, **with_former_lease(values))
    assert "health" not in json.dumps(made)


@pytest.mark.parametrize("values", [{"existingSecret": "own"}, EXTRAS])
@pytest.mark.parametrize("commit", ["3940e607", "f64ba60a9", "6541a423f", "65ab26be3"])
async def test_values_of_recent_releases_render_the_same_objects(
    kubernetes: Cluster, tmp_path: Path, values: dict[str, Any], commit: str
) -> None:
    reused = shutil.copytree(CHART, tmp_path / "chart")
    shutil.copy(ROOT / f"tests/released/chart-values-{commit}.yaml", reused / "values.yaml")
    assert await rendered(kubernetes, reused, **values) == await rendered(kubernetes, **with_former_lease(values))


async def test_every_pod_can_use_ids_assigned_by_the_namespace(kubernetes: Cluster) -> None:
    for given, expected in (("auto", None), (1_000_770_000, 1_000_770_000)):
        made = await rendered(kubernetes, ids={"user": given, "group": 0, "fsGroup": given}, **EXTRAS)
        contexts = [pod["securityContext"] for pod in pods_in(made).values()]
        found = [tuple(map(one.get, ("runAsUser", "runAsGroup", "fsGroup"))) for one in contexts]
        assert found == [(expected, 0, expected)] * 4


async def test_maintenance_mode_replaces_all_pods_with_a_maintenance_pod(kubernetes: Cluster) -> None:
    made = await rendered(kubernetes, **EXTRAS | {"maintenance": {"enabled": True, "master": 2}})
    assert [made[f"StatefulSet/pistage-{role}"]["spec"]["replicas"] for role in ("master", "agent")] == [0, 0]
    assert made["CronJob/pistage-backup"]["spec"]["suspend"]
    claim = made["PersistentVolumeClaim/data-pistage-master-2"]["metadata"]
    assert claim["annotations"]["helm.sh/resource-policy"] == "keep"
    pod, master = (pods_in(made)[role] for role in ("maintenance", "master"))
    assert pod["volumes"][0]["persistentVolumeClaim"] == {"claimName": claim["name"]}
    own, *others = pod["containers"][0]["env"]
    assert (own["value"], others) == ("pistage-master-2", master["containers"][0]["env"][1:])


async def test_monitors_scrape_each_pod_once_and_send_the_token_only_to_verified_masters(kubernetes: Cluster) -> None:
    made = await rendered(kubernetes, **EXTRAS)
    services = [one for one in made.values() if one["kind"] == "Service"]
    master, agent = (made[f"ServiceMonitor/pistage-{role}"]["spec"] for role in ("master", "agent"))
    for monitor, job, port in ((master, "pistage", 8470), (agent, "pistage-agent", 8471)):
        wanted = monitor["selector"]["matchLabels"].items()
        (service,) = (one for one in services if wanted <= one["metadata"]["labels"].items())
        assert service["metadata"]["labels"][monitor["jobLabel"]] == job
        assert service["spec"]["ports"] == [{"name": monitor["endpoints"][0]["port"], "port": port}]
    (endpoint,) = master["endpoints"]
    assert endpoint["tlsConfig"] == {"serverName": MASTERS_NAME, "ca": {"configMap": {"name": "ca", "key": "ca.crt"}}}
    assert (endpoint["scheme"], endpoint["authorization"]["credentials"]) == ("https", {"name": "own", "key": "token"})
    assert agent["endpoints"] == [{"port": "metrics"}]


@pytest.mark.parametrize(
    ("values", "said"),
    [
        ({"image": ""}, "docker build"),
        ({"master": {"replicas": 2}}, "must be one of"),
        ({"masters": {}}, "masters"),
        ({"master": {"settings": {"tls": "off"}}}, "master.settings.tls is set by the chart"),
        ({"agent": {"namespace": "ci"}}, "can read the cluster key"),
        ({"agent": {"settings": {"allow_build": True}}}, "kubernetes_security to baseline"),
        ({"agent": {"scratchRegistry": {"name": "r.ci/scratch"}}}, "set agent.scratchRegistry.secret"),
        ({"ids": {"user": 0}}, "ids/user"),
        ({"backup": {"claim": "backups", "keep": 0}}, "backup/keep"),
        ({"backup": {"schedule": "@hourly"}}, "set backup.claim"),
        ({"maintenance": {"enabled": True, "master": 3}}, "numbered from 0"),
        ({"serviceMonitor": {"enabled": True}}, "authority --pem"),
    ],
)
async def test_invalid_values_are_rejected(kubernetes: Cluster, values: dict[str, Any], said: str) -> None:
    with pytest.raises(AssertionError, match=said):
        await rendered(kubernetes, **values)


class Release:
    """A Helm release of the chart in a namespace that enforces restricted Pod Security."""

    def __init__(self, namespace: Namespace, image: str) -> None:
        self.namespace = namespace
        # Long timeouts tolerate a slow machine, and omitting requests leaves capacity on the node for other tests'
        # pods.
        master = {"settings": {"lease": "5m", "election_timeout": "3s"}, "resources": {"requests": None}}
        agent = {"settings": {"kubernetes_lease": "5m", "pull": "missing"}, "resources": {"requests": None}}
        self.values = {"image": image, "master": master, "agent": agent, "ingress": {"host": "ci.example.org"}}

    async def helm(self, verb: str, *words: str) -> None:
        where = ("pistage", str(CHART), f"--namespace={self.namespace.name}")
        await self.namespace.cluster.helm(verb, *where, "--wait", f"--timeout={WAIT_S}s", *words, values=self.values)

    async def follow(self, heading: str, block: int) -> str:
        """Run a block of commands from the manual in this namespace."""
        section = (ROOT / "docs/operations/helm.md").read_text().partition(f"\n## {heading}\n")[2]
        script = textwrap.dedent(re.findall(r"```sh\n(.*?)```", section, re.DOTALL)[block])
        script = script.replace("-n pistage", f"-n {self.namespace.name}").replace("conf/deploy/helm", str(CHART))
        cluster, home = self.namespace.cluster, self.namespace.kubeconfig.parent
        path = f"{cluster.directory}/programs/bin:{os.defpath}"
        variables = (f"HOME={home}", f"KUBECONFIG={cluster.kubeconfig}", f"PATH={path}")
        return await printed_by("env", "-i", f"--chdir={home}", *variables, "sh", "-ec", script)

    async def secret(self) -> dict[str, str]:
        kept = json.loads(await self.namespace.kubectl("get", "secret", "pistage", "--output=jsonpath={.data}"))
        return {name: base64.b64decode(text).decode() for name, text in kept.items()}

    async def pods(self) -> set[str]:
        return {pod["metadata"]["uid"] for pod in await self.namespace.listed("pods")}

    @asynccontextmanager
    async def client(self, files: Path) -> AsyncIterator[Client]:
        """Yield a client that connects through the client Service, with the credentials that the Secret has on
        entry.
        """
        cluster, port, secret = self.namespace.cluster, free_port(), await self.secret()
        address = await self.namespace.kubectl("get", "service", "pistage", "--output=jsonpath={.spec.clusterIP}")
        await cluster.script("forward", str(port), f"{address}:8470")
        (files / "cluster-key").write_text(secret["cluster-key"])
        network, url = AioNetwork(read_authorities(files / "cluster-key")), f"https://{cluster.address}:{port}"
        async with Client(
            [url], secret["token"], network=network, first_patience_s=WAIT_S, patience_s=WAIT_S
        ) as client:
            yield client


@pytest.fixture
async def release(kubernetes: Cluster, namespace: Namespace) -> AsyncIterator[Release]:
    try:
        yield Release(namespace, push_own_image(f"{kubernetes.address}:5000"))
    finally:
        with suppress(AssertionError):  # pytest shows this output if the test fails
            print(await namespace.kubectl("get", "pods,events"))
            print(await namespace.kubectl("logs", "--selector=app.kubernetes.io/name", "--prefix", "--tail=30"))
        await kubernetes.kubectl("delete", "namespace", f"{namespace.name}-tasks", "--wait=false", "--ignore-not-found")


async def submit(client: Client, name: str, script: str, **more: Any) -> str:
    definition = {"name": name, "image": "busybox", "run": script, "retry": AFTER_LOSSES, **more}
    return (await client.submit_run({"definition": json.dumps(definition)}))["id"]


async def output_of(client: Client, run: str) -> bytes:
    """Return the stdout of a run, and assert that the run succeeded."""
    printed = b"".join([piece async for piece in client.follow_bytes(run, Selection(stream="stdout"))])

    async def ended() -> Any:
        found = await client.fetch_run(run)
        return found["finished_at"] and found

    done = await until(ended)
    assert done["state"] == "succeeded", done
    return printed


async def voters(client: Client) -> set[str]:
    return {one["id"] for one in (await client.fetch_cluster())["masters"] if one["is_voter"]}


async def test_a_release_elects_a_leader_and_runs_a_task_with_a_secret(release: Release, tmp_path: Path) -> None:
    await release.helm("install")
    async with release.client(tmp_path) as client:

        async def do_all_vote() -> bool:
            return len(await voters(client)) == 3

        await until(do_all_vote, WAIT_S)
        await client.put_secret("word", {"value": "kept in the cluster"})
        sealed = await submit(client, "sealed", 'echo "${#WORD}"', secrets={"WORD": "word"})
        assert await output_of(client, sealed) == b"19\n"


@pytest.mark.nightly("tests/system/e2e/test_leader_failover.py")
async def test_release_loses_nothing_in_an_upgrade_or_a_disk_loss(release: Release, tmp_path: Path) -> None:
    namespace = release.namespace
    tasks = Namespace(namespace.cluster, f"{namespace.name}-tasks", namespace.kubeconfig)
    await release.helm("install")
    secret, pods = await release.secret(), await release.pods()
    async with release.client(tmp_path) as client:
        await client.put_secret("word", {"value": "kept in the cluster"})
        await client.put_queue("one-at-a-time", priority=0, limit=1, placing="spread")
        script = "echo before; : >/workspace/began; until [ -e /workspace/over ]; do sleep 1; done; echo after"
        long = await submit(client, "long", script, queue="one-at-a-time")
        (pod,) = await tasks.until("pods", lambda found: found and found[0]["status"]["phase"] == "Running")
        inside = ("exec", pod["metadata"]["name"], "--", "sh", "-c")
        await tasks.kubectl(*inside, "until [ -e /workspace/began ]; do sleep 0.2; done")

        # One loop's runs queue behind the long run, so it can submit quickly. The other loop's runs execute one at a
        # time.
        waiting, ran = [], []

        async def submit_often() -> None:
            while not upgrade.done():
                waiting.append(await submit(client, "waiting", "true", queue="one-at-a-time"))
                await asyncio.wait([upgrade], timeout=0.2)

        async def run_often() -> None:
            while not upgrade.done():
                ran.append(await submit(client, "short", f"echo {len(ran)}"))
                assert await output_of(client, ran[-1]) == b"%d\n" % (len(ran) - 1)
                await asyncio.wait([upgrade], timeout=2)

        async with asyncio.TaskGroup() as group:
            changes = ("--set=master.settings.audit_kept=30d", "--set=agent.settings.slots=7")
            upgrade = group.create_task(release.helm("upgrade", *changes))
            group.create_task(submit_often())
            group.create_task(run_often())
        assert not pods & await release.pods() and await release.secret() == secret

        founders = await voters(client)
        await namespace.kubectl("delete", "pvc/data-pistage-master-1", "pod/pistage-master-1", "--wait=false")

        async def is_replaced() -> bool:
            now = await voters(client)
            return len(now) == 3 and len(now & founders) == 2

        await until(is_replaced, WAIT_S)

        known, cursor = [], ""
        while cursor is not None:
            page = await client.fetch_runs(name="waiting", cursor=cursor or None)
            known, cursor = known + [(run["id"], run["state"]) for run in page["items"]], page["next"]
        assert sorted(known) == sorted((run, "queued") for run in waiting) and len(waiting) > 1
        sealed = await submit(client, "sealed", 'echo "${#WORD}"', secrets={"WORD": "word"})
        assert await output_of(client, sealed) == b"19\n"
        await tasks.kubectl(*inside, ": >/workspace/over")
        assert await output_of(client, long) == b"before\nafter\n"
        print(f"under the upgrade {len(waiting)} runs were submitted to wait, and {len(ran)} ran")

    with pytest.raises(AssertionError, match="fewer masters may have no majority"):
        await release.helm("upgrade", "--set=master.replicas=1")
    await namespace.kubectl("delete", "secret", "pistage")
    with pytest.raises(AssertionError, match="with their cluster key is gone"):
        await release.helm("upgrade")


@pytest.mark.nightly("tests/integration/master/backup/test_restore.py")
async def test_documented_commands_restore_a_release_that_lost_all_its_volumes(
    release: Release, tmp_path: Path
) -> None:
    namespace, own = release.namespace, "--selector=app.kubernetes.io/component in (master,agent)"
    ids = "--set=ids.user=1000770000,ids.group=auto,ids.fsGroup=1000770000"
    zone = "Etc/GMT+12" if (datetime.now(UTC).hour + 4) % 24 < 12 else "Etc/UTC"  # no scheduled backup interferes
    earlier = "--set=maintenance.master=1"  # as a recovery leaves it
    await release.helm("install", ids, earlier, f"--set=backup.keep=1,backup.timeZone={zone}")
    await release.follow("Back up", 0)
    await release.follow("Back up", 1)
    async with release.client(tmp_path) as client:
        await client.put_secret("word", {"value": "kept in the cluster"})
        before = await submit(client, "before", "echo before")
        assert await output_of(client, before) == b"before\n"
    await release.follow("Back up", 1)

    await namespace.kubectl("delete", "pvc", own, "--wait=false")
    await namespace.kubectl("delete", "pods", own)
    await namespace.until("statefulsets", lambda found: [one["status"].get("readyReplicas") for one in found] == [1, 3])
    await namespace.kubectl("create", "job", "empty", "--from=cronjob/pistage-backup")
    await namespace.kubectl("wait", "job/empty", "--for=condition=failed", f"--timeout={WAIT_S}s")
    assert "is a backup of another cluster" in await namespace.kubectl("logs", "--selector=job-name=empty")

    await release.follow("Restore", 0)
    kept = await namespace.kubectl("exec", "deployment/pistage-maintenance", "--", "sh", "-c", "echo /backups/*Z")
    assert len(kept.split()) == 1
    assert "data-pistage-master-0" in await namespace.kubectl("get", "deployment/pistage-maintenance", "--output=json")
    await release.follow("Restore", 1)
    async with release.client(tmp_path) as client:

        async def do_all_vote() -> bool:
            return len(await voters(client)) == 3

        await until(do_all_vote, WAIT_S)
        assert await output_of(client, before) == b"before\n"
        sealed = await submit(client, "sealed", 'echo "${#WORD}"', secrets={"WORD": "word"})
        assert await output_of(client, sealed) == b"19\n"
        assert await BackupCalls(client).confirm_restore()
    await release.follow("Back up", 1)

    uids = ("get", "pods", own, "--output=jsonpath={.items[*].metadata.uid}")
    pods = await namespace.kubectl(*uids)
    await release.helm("upgrade", "--reuse-values", "--set=master.storage.size=20480Mi")
    with pytest.raises(AssertionError, match="--cascade=orphan"):
        await release.helm("upgrade", "--reuse-values", "--set=master.storage.size=200Gi")
    await release.follow("Grow a disk", 1)
    assert await namespace.kubectl(*uids) == pods
