"""Starts agents with the `oci` runtime and the engine's test images, and checks that they leave no containers
behind.
"""

import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from pistage.agent.runtimes.oci.tools import ToolError, call_tool, find_programs
from pistage.agent.service import AgentService
from tests.support import nightly
from tests.support.agent.agent_process import AgentProcess, agent_process, flags_of
from tests.support.agent.fake_master import FakeMaster
from tests.support.agent.fixtures import StartAgent, nothing_left
from tests.support.oci_images import engine_images
from tests.support.suite.needs import require
from tests.support.unprivileged_user import as_ordinary_user
from tests.support.waiting import until

#: A fixture parameter. The Docker engine only supplies the images.
ON_OCI = pytest.param("oci", marks=pytest.mark.engine)
ON_OCI_BY_NIGHT = nightly.only(ON_OCI)


def oci_settings(*images: str) -> dict[str, Any]:
    """Return the settings of an `oci` agent without outbound network."""
    require("runc")
    return {"runtime": "oci", "oci_outbound": False, **engine_images(*images)}


def oci_flags(*images: str) -> tuple[str, ...]:
    """Return `oci_settings` as options of `pistage serve`."""
    return tuple(flags_of(oci_settings(*images)))


def containers_in(data_dir: Path) -> list[Path]:
    """Return the attempt directories and runc's container state directories, but not crun's `.cache`."""
    return [*data_dir.glob("oci/attempts/*"), *data_dir.glob("oci/runc-*/[!.]*")]


async def no_containers_left(data_dir: Path) -> None:
    await until(lambda: not containers_in(data_dir))


@asynccontextmanager
async def leaving_nothing(data_dir: Path) -> AsyncIterator[None]:
    """Assert that the agent removes all its containers after the block.

    Leftovers are killed, since they would outlive it.
    """
    try:
        yield
        await no_containers_left(data_dir)
    finally:
        for state in containers_in(data_dir):
            if state.parent.name != "attempts":
                with suppress(ToolError):
                    await call_tool([find_programs()[0], "--root", str(state.parent), "kill", state.name, "KILL"])


@asynccontextmanager
async def an_oci_agent(
    start_agent: StartAgent, tmp_path: Path, *images: str, **settings: object
) -> AsyncIterator[AgentService]:
    """Yield an in-process `oci` agent with its files in `tmp_path`/agent."""
    async with leaving_nothing(tmp_path / "agent"):
        yield await start_agent(**oci_settings(*images) | settings)


@asynccontextmanager
async def an_agent_on(
    runtime: str, start_agent: StartAgent, engine: str, tmp_path: Path, *images: str
) -> AsyncIterator[AgentService]:
    """Yield an `oci` or Docker agent, for tests that apply to both runtimes."""
    if runtime == "oci":
        async with an_oci_agent(start_agent, tmp_path, *images) as agent:
            yield agent
        return
    yield (agent := await start_agent("docker", engine=engine))
    await nothing_left(engine, agent.agent_id)


@asynccontextmanager
async def an_oci_process(
    master: FakeMaster, home: Path, *, is_root: bool = True, has_subordinate_ids: bool = True, **more: object
) -> AsyncIterator[AgentProcess]:
    """Yield an `oci` agent process with its files in `home`/agent, run by root or by an unprivileged user."""
    settings = oci_settings() | {"data_dir": home / "agent", "masters": [master.url], "stop_grace": 5.0} | more
    prefix = [] if is_root else as_ordinary_user(home, has_subordinate_ids=has_subordinate_ids)
    if not is_root:
        del settings["images_dir"]
        settings["image_archives"] = [shutil.copy(archive, home) for archive in settings["image_archives"]]
    with agent_process(settings, prefix) as process:
        process.start()
        await master.until(lambda: bool(master.sockets))
        async with leaving_nothing(home / "agent"):
            yield process
