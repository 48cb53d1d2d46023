"""Helpers for tests that need the Docker engine at DOCKER_HOST, with the images that `scripts/engine` builds."""

import asyncio
import json
import os
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.docker.engine.errors import EngineError, EngineGoneError

_IMAGES = ("busybox", "java-pipeline:1.0.1", "nonroot:1")
#: Debian images with real toolchains, for nightly tests. Request all at once, so that the `oci` runtime needs only one
#: archive.
REAL = tuple(f"pistage-real-{name}:1" for name in ("debian", "python", "node", "go", "gcc", "postgres"))
#: A Debian image with Rust, Java, Ruby and PHP.
REAL_TOOLS = "pistage-real-tools:1"


async def _missing(more: tuple[str, ...]) -> str | None:
    engine = Engine("")
    try:
        await engine.connect()
        for image in _IMAGES + more:
            if await engine.image(image) is None:
                return f"the engine has no image {image}: scripts/engine {'real-' if '-real-' in image else ''}images"
    except (EngineGoneError, EngineError) as error:
        return f"no engine answers ({error}): eval $(scripts/engine start)"
    finally:
        await engine.close()
    return None


def require_engine(*more: str) -> str:
    """Return the engine's address.

    If the engine, a standard image or one of `more` is missing, skip the test (fail in CI).
    """
    if not os.environ.get("DOCKER_HOST"):
        missing: str | None = "DOCKER_HOST is not set: eval $(scripts/engine start)"
    else:
        # Use a thread, because the calling fixture may already run in an event loop.
        with ThreadPoolExecutor(1) as pool:
            missing = pool.submit(lambda: asyncio.run(_missing(more))).result()
    if missing is None:
        return os.environ["DOCKER_HOST"]
    pytest.skip(missing)


@contextmanager
def directory_beside_volumes() -> Iterator[Path]:
    """Yield a directory on the test engine's disk, for an agent that mounts trees. `tmp_path` may be in memory."""
    with tempfile.TemporaryDirectory(prefix="pistage-") as directory:
        yield Path(directory)


def cgroup_version() -> str:
    """Return the version of the cgroups that the engine uses."""

    async def fetch() -> str:
        engine = Engine("")
        await engine.connect()
        try:
            return str((await engine.info())["CgroupVersion"])
        finally:
            await engine.close()

    with ThreadPoolExecutor(1) as pool:
        return pool.submit(lambda: asyncio.run(fetch())).result()


async def leftovers(address: str, agent_id: str) -> dict[str, list[str]]:
    """Return the containers, networks and volumes that an agent has left in the engine."""
    engine = Engine(address)
    await engine.connect()
    try:
        found: dict[str, list[dict[str, Any]]] = {
            kind: await engine.listed(kind, [f"pistage.agent={agent_id}"])
            for kind in ("containers", "networks", "volumes")
        }
    finally:
        await engine.close()
    return {kind: [json.dumps(one["Labels"]) for one in known] for kind, known in found.items() if known}


async def remove_packages(address: str, agent_id: str) -> None:
    """Remove an agent's package and layer volumes, which outlive runs, and its containers, which may use them."""
    engine = Engine(address)
    await engine.connect()
    try:
        for container in await engine.listed("containers", [f"pistage.agent={agent_id}"]):
            await engine.remove(container["Id"])
        for kind in ("packages", "layers"):
            for volume in await engine.listed("volumes", [f"pistage.{kind}={agent_id}"]):
                await engine.json("DELETE", f"volumes/{volume['Name']}")
    finally:
        await engine.close()
