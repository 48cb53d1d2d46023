"""The Helm chart: what it renders, and a release on the cluster from its install to a lost disk."""

import asyncio
import base64
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
import yaml

from pistage import __version__
from pistage.agent.runtimes.kubernetes.checks import RIGHTS
from pistage.client import Client
from pistage.client.aio import AioNetwork
from pistage.client.values import Selection
from pistage.config import AgentConfig, MasterConfig, load
from pistage.master.tls.certificates import read_authorities
from tests.support.e2e.processes import until
from tests.support.kubernetes.cluster import WAIT_S, Cluster, Namespace
from tests.support.kubernetes.own_image import push_own_image
from tests.support.paths import ROOT
from tests.support.ports import free_port

pytestmark = pytest.mark.kubernetes

CHART = ROOT / "conf/deploy/helm"


async def rendered(cluster: Cluster, **values: Any) -> dict[str, Any]:
    text = await cluster.helm("template", "pistage", str(CHART), "--namespace=ci", values={"image": "i"} | values)
    return {f"{one['kind']}/{one['metadata']['name']}": one for one in yaml.safe_load_all(text) if one}


async def test_the_chart_gives_the_agent_its_rights_away_from_the_cluster_key(kubernetes: Cluster) -> None:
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


async def test_the_example_of_the_manual_makes_settings_that_the_program_takes(
    kubernetes: Cluster, tmp_path: Path
) -> None:
    example = (ROOT / "docs/operations/helm.md").read_text().partition("```yaml\n")[2].partition("```")[0]
    made = await rendered(kubernetes, **yaml.safe_load(example))
    for role in ("master", "agent"):
        (tmp_path / role).write_text(made[f"ConfigMap/pistage-{role}"]["data"][f"{role}.yaml"])
    master = load(MasterConfig, environ={}, file=tmp_path / "master").settings
    agent = load(AgentConfig, environ={}, file=tmp_path / "agent").settings
    assert (master.public_url, master.tls, len(master.peers)) == ("https://ci.example.org", "on", 3)
    assert (agent.masters, agent.slots, agent.allow_untrusted) == (master.peers, 200, False)
    assert "PodDisruptionBudget/pistage-master" in made and "Ingress/pistage" in made


async def test_a_single_master_can_be_drained_and_takes_a_secret_of_the_operators_own(kubernetes: Cluster) -> None:
    made = await rendered(kubernetes, master={"replicas": 1}, agent={"replicas": 0}, existingSecret="own")
    assert sorted(made) == [
        "ConfigMap/pistage-master",
        "Service/pistage",
        "Service/pistage-master-0",
        "StatefulSet/pistage-master",
    ]
    assert '"secretName": "own"' in json.dumps(made)


@pytest.mark.parametrize(
    ("values", "said"),
    [
        ({"image": ""}, "docker build"),
        ({"master": {"replicas": 2}}, "must be one of"),
        ({"masters": {}}, "masters"),
        ({"master": {"settings": {"tls": "off"}}}, "master.settings.tls is set by the chart"),
        ({"agent": {"namespace": "ci"}}, "can read the cluster key"),
    ],
)
async def test_values_that_cannot_work_are_refused(kubernetes: Cluster, values: dict[str, Any], said: str) -> None:
    with pytest.raises(AssertionError, match=said):
        await rendered(kubernetes, **values)


class Release:
    """The chart in a namespace that enforces restricted Pod Security."""

    def __init__(self, namespace: Namespace, image: str) -> None:
        self.namespace = namespace
        # Nothing is to be lost because this machine is slow, and other tests' pods need room on the node.
        master = {"settings": {"lease": "5m", "election_timeout": "3s"}, "resources": {"requests": None}}
        agent = {"settings": {"kubernetes_lease": "5m"}, "resources": {"requests": None}}
        self.values = {"image": image, "master": master, "agent": agent, "ingress": {"host": "ci.example.org"}}

    async def helm(self, verb: str, *words: str) -> None:
        where = ("pistage", str(CHART), f"--namespace={self.namespace.name}")
        await self.namespace.cluster.helm(verb, *where, "--wait", f"--timeout={WAIT_S}s", *words, values=self.values)

    async def secret(self) -> dict[str, str]:
        kept = json.loads(await self.namespace.kubectl("get", "secret", "pistage", "--output=jsonpath={.data}"))
        return {name: base64.b64decode(text).decode() for name, text in kept.items()}

    async def pods(self) -> set[str]:
        return {pod["metadata"]["uid"] for pod in await self.namespace.listed("pods")}

    @asynccontextmanager
    async def client(self, files: Path) -> AsyncIterator[Client]:
        """Through the Service for clients, with what the Secret had at first."""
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
        with suppress(AssertionError):  # pytest shows it if the test fails
            print(await namespace.kubectl("get", "pods,events"))
            print(await namespace.kubectl("logs", "--selector=app.kubernetes.io/name", "--prefix", "--tail=30"))
        await kubernetes.kubectl("delete", "namespace", f"{namespace.name}-tasks", "--wait=false", "--ignore-not-found")


async def submit(client: Client, name: str, script: str, **more: Any) -> str:
    definition = {"name": name, "image": "busybox", "run": script, "retry": 0, **more}
    return (await client.submit_run({"definition": json.dumps(definition)}))["id"]


async def output_of(client: Client, run: str) -> bytes:
    """Of a run that must succeed."""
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


@pytest.mark.nightly("tests/system/e2e/test_group.py")
async def test_a_release_loses_nothing_by_an_upgrade_or_with_a_disk(release: Release, tmp_path: Path) -> None:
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

        # One stream waits behind the long run, so that it can be fast. The runs of the other are made one by one.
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
