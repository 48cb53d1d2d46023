"""Agents on the test cluster, in a namespace that the tests of one process share: each agent has only its own pods."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.support.kubernetes.cluster import Namespace, require_cluster

OWNED = "pods,secrets,persistentvolumeclaims"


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


def of_agent(objects: list[dict[str, Any]], agent_id: str) -> list[dict[str, Any]]:
    return [one for one in objects if one["metadata"].get("labels", {}).get("pistage/agent") == agent_id]


async def all_deleted(namespace: Namespace, agent_id: str, kinds: str = OWNED) -> None:
    """Return once the agent has deleted all that it made; Kubernetes may still be at it."""
    await namespace.until(
        kinds, lambda found: all("deletionTimestamp" in one["metadata"] for one in of_agent(found, agent_id))
    )
