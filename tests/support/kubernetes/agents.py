"""Agents on the test cluster, in a namespace that the tests of one process share: each agent has only its own pods."""

from __future__ import annotations

import asyncio
import json
import secrets
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

from pistage.agent.runtimes.kubernetes.specs import pod_name
from pistage.core.commands import AttemptWaits
from pistage.wire import Assign
from tests.support.agent.fake_master import FakeMaster
from tests.support.kubernetes.cluster import Cluster, Namespace, require_cluster

OWNED = "pods,secrets,persistentvolumeclaims"
#: As the runtime of a suite of which one test by day shows the like.
ON_KUBERNETES_BY_NIGHT = pytest.param(
    "kubernetes",
    marks=[pytest.mark.kubernetes, pytest.mark.nightly("tests/system/agent/runtimes/kubernetes/test_language.py")],
)


@pytest.fixture(scope="session")
def restricted(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Namespace]:
    """A shared namespace that enforces restricted Pod Security."""
    with _lasting(tmp_path_factory.mktemp("restricted"), "restricted") as namespace:
        yield namespace


@pytest.fixture(scope="session")
def baseline(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Namespace]:
    """A shared namespace that allows root."""
    with _lasting(tmp_path_factory.mktemp("baseline"), "baseline") as namespace:
        yield namespace


@contextmanager
def _lasting(files: Path, security: str) -> Iterator[Namespace]:
    """By a loop of its own, in a thread of its own: the fixture that asks may be inside a test's loop."""
    made, stack, runner = require_cluster().namespace(files, security=security), AsyncExitStack(), asyncio.Runner()
    with ThreadPoolExecutor(1) as thread:
        try:
            yield thread.submit(runner.run, stack.enter_async_context(made)).result()
        finally:
            thread.submit(runner.run, stack.aclose()).result()
            thread.submit(runner.close).result()


def settings_in(namespace: Namespace, **more: object) -> dict[str, object]:
    """Those of an agent there. Its lease is long enough for a machine that is very busy."""
    ours = {"kubeconfig": namespace.kubeconfig, "registry_mirrors": namespace.cluster.mirrors, "kubernetes_lease": 240}
    return {"runtime": "kubernetes", **ours, **more}


def flags_in(namespace: Namespace, **more: object) -> list[str]:
    """The same for `pistage serve`."""
    values = {key: value for key, value in settings_in(namespace, **more).items() if key != "runtime"}
    texts = {key: json.dumps(value) if isinstance(value, dict) else str(value) for key, value in values.items()}
    return [word for key, text in texts.items() for word in (f"--{key.replace('_', '-')}", text)]


def template_file(directory: Path, spec: dict[str, Any], **labels: dict[str, Any]) -> Path:
    """A template with this in the `spec` of all pods, and of those for each label."""
    file = directory / "template.yaml"
    file.write_text(json.dumps({"pod": {"spec": spec}, "labels": {key: {"spec": one} for key, one in labels.items()}}))
    return file


def with_directory(directory: Path, target: str) -> dict[str, Any]:
    """The `spec` by which steps have a directory of this machine, in a namespace that is `privileged`."""
    mounted = {"name": "step", "volumeMounts": [{"name": "machine", "mountPath": target}]}
    return {"volumes": [{"name": "machine", "hostPath": {"path": str(directory)}}], "containers": [mounted]}


async def claimed_resource(cluster: Cluster, count: int) -> str:
    """The name of a new resource that the first node claims to have, as it would GPUs."""
    name = f"example.org/r{secrets.token_hex(5)}"
    offer = json.dumps({"status": {part: {name: str(count)} for part in ("capacity", "allocatable")}})
    await cluster.kubectl("patch", "node", "node1", "--subresource=status", "--type=merge", f"--patch={offer}")
    return name


def of_agent(objects: list[dict[str, Any]], agent_id: str) -> list[dict[str, Any]]:
    return [one for one in objects if one["metadata"].get("labels", {}).get("pistage/agent") == agent_id]


async def all_deleted(namespace: Namespace, agent_id: str, kinds: str = OWNED) -> None:
    """Return once the agent has deleted all that it made; Kubernetes may still be at it."""
    await namespace.until(
        kinds, lambda found: all("deletionTimestamp" in one["metadata"] for one in of_agent(found, agent_id))
    )


async def pod_of(namespace: Namespace, assign: Assign) -> dict[str, Any]:
    """The pod of an attempt, as it is now."""
    pod: dict[str, Any] = json.loads(await namespace.kubectl("get", "pod", pod_name(assign), "--output=json"))
    return pod


async def in_pod(namespace: Namespace, assign: Assign, text: str) -> str:
    """What a script prints in the first container of an attempt."""
    return await namespace.kubectl("exec", pod_name(assign), "--container=c1", "--", "sh", "-c", text)


async def printed(master: FakeMaster, assign: Assign, text: bytes, step: str = "1") -> None:
    """Return once a step has printed this; it must not end before."""
    await master.until(lambda: text in master.stdout(assign.attempt_id, step) or master.end_of(assign) is not None)
    assert text in master.stdout(assign.attempt_id, step), master.end_of(assign)


async def waits_for(master: FakeMaster, assign: Assign, part: str) -> str:
    """The reason that an attempt gives for waiting, once one has this in it."""

    def said() -> list[str]:
        own = (one for one in master.events if isinstance(one, AttemptWaits) and one.attempt_id == assign.attempt_id)
        return [one.reason for one in own if part in one.reason]

    await master.until(lambda: bool(said()) or master.end_of(assign) is not None)
    assert said(), master.events
    return said()[0]
