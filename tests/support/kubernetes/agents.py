"""Helpers for agents on the test Kubernetes cluster.

The tests of a process share a namespace; each agent has its own pods.
"""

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
#: A nightly runtime parameter, for suites that have a representative Kubernetes test in the normal run.
ON_KUBERNETES_BY_NIGHT = pytest.param(
    "kubernetes",
    marks=[pytest.mark.kubernetes, pytest.mark.nightly("tests/system/agent/runtimes/kubernetes/test_language.py")],
)


@pytest.fixture(scope="session")
def restricted(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Namespace]:
    """Yield a shared namespace that enforces restricted Pod Security."""
    with _lasting(tmp_path_factory.mktemp("restricted"), "restricted") as namespace:
        yield namespace


@pytest.fixture(scope="session")
def baseline(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Namespace]:
    """Yield a shared namespace that allows root."""
    with _lasting(tmp_path_factory.mktemp("baseline"), "baseline") as namespace:
        yield namespace


@contextmanager
def _lasting(files: Path, security: str) -> Iterator[Namespace]:
    """Create a namespace on a separate loop and thread, because the calling fixture may run in a test's loop."""
    made, stack, runner = require_cluster().namespace(files, security=security), AsyncExitStack(), asyncio.Runner()
    with ThreadPoolExecutor(1) as thread:
        try:
            yield thread.submit(runner.run, stack.enter_async_context(made)).result()
        finally:
            thread.submit(runner.run, stack.aclose()).result()
            thread.submit(runner.close).result()


def settings_in(namespace: Namespace, **more: object) -> dict[str, object]:
    """Return the settings of an agent in the namespace, with a lease long enough for a very busy machine."""
    ours = {"kubeconfig": namespace.kubeconfig, "registry_mirrors": namespace.cluster.mirrors, "kubernetes_lease": 240}
    return {"runtime": "kubernetes", **ours, **more}


def flags_in(namespace: Namespace, **more: object) -> list[str]:
    """Return `settings_in` as options of `pistage serve`."""
    values = {key: value for key, value in settings_in(namespace, **more).items() if key != "runtime"}
    texts = {key: json.dumps(value) if isinstance(value, dict) else str(value) for key, value in values.items()}
    return [word for key, text in texts.items() for word in (f"--{key.replace('_', '-')}", text)]


def template_file(directory: Path, spec: dict[str, Any], **labels: dict[str, Any]) -> Path:
    """Write a pod template with `spec` for all pods and an extra spec for each label."""
    file = directory / "template.yaml"
    file.write_text(json.dumps({"pod": {"spec": spec}, "labels": {key: {"spec": one} for key, one in labels.items()}}))
    return file


def with_directory(directory: Path, target: str) -> dict[str, Any]:
    """Return a pod `spec` that mounts a host directory into steps. It needs a `privileged` namespace."""
    mounted = {"name": "step", "volumeMounts": [{"name": "machine", "mountPath": target}]}
    return {"volumes": [{"name": "machine", "hostPath": {"path": str(directory)}}], "containers": [mounted]}


async def claimed_resource(cluster: Cluster, count: int) -> str:
    """Advertise a new extended resource, like GPUs, on the first node, and return its name."""
    name = f"example.org/r{secrets.token_hex(5)}"
    offer = json.dumps({"status": {part: {name: str(count)} for part in ("capacity", "allocatable")}})
    await cluster.kubectl("patch", "node", "node1", "--subresource=status", "--type=merge", f"--patch={offer}")
    return name


def of_agent(objects: list[dict[str, Any]], agent_id: str) -> list[dict[str, Any]]:
    return [one for one in objects if one["metadata"].get("labels", {}).get("pistage/agent") == agent_id]


async def all_deleted(namespace: Namespace, agent_id: str, kinds: str = OWNED) -> None:
    """Wait until the agent has deleted everything that it created. Kubernetes may still be removing it."""
    await namespace.until(
        kinds, lambda found: all("deletionTimestamp" in one["metadata"] for one in of_agent(found, agent_id))
    )


async def pod_of(namespace: Namespace, assign: Assign) -> dict[str, Any]:
    """Return the current pod of an attempt."""
    pod: dict[str, Any] = json.loads(await namespace.kubectl("get", "pod", pod_name(assign), "--output=json"))
    return pod


async def in_pod(namespace: Namespace, assign: Assign, text: str) -> str:
    """Run a script in an attempt's first container, and return its output."""
    return await namespace.kubectl("exec", pod_name(assign), "--container=c1", "--", "sh", "-c", text)


async def printed(master: FakeMaster, assign: Assign, text: bytes, step: str = "1") -> None:
    """Wait until a step has printed `text`, and fail if the attempt finishes first."""
    await master.until(lambda: text in master.stdout(assign.attempt_id, step) or master.end_of(assign) is not None)
    assert text in master.stdout(assign.attempt_id, step), master.end_of(assign)


async def waits_for(master: FakeMaster, assign: Assign, part: str) -> str:
    """Wait until the attempt reports a waiting reason that contains `part`, and return that reason."""

    def said() -> list[str]:
        own = (one for one in master.events if isinstance(one, AttemptWaits) and one.attempt_id == assign.attempt_id)
        return [one.reason for one in own if part in one.reason]

    await master.until(lambda: bool(said()) or master.end_of(assign) is not None)
    assert said(), master.events
    return said()[0]
