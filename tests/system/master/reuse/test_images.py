"""Tests that a task's cached result (`reuse`) is not used once its image tag has moved to another image.

The task then runs again (a miss). The tests use real Docker and OCI runtimes, and fake agents.
"""

import asyncio
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from pistage import wire
from pistage.core.commands import Finished
from pistage.core.features import Feature
from pistage.core.model import Result, State
from pistage.core.plans.reuse import ObservedInputs
from tests.support.agent.runtimes.oci import oci_settings
from tests.support.chaos.cluster import until
from tests.support.engine import require_engine
from tests.support.master.fakes import Api, a_master, an_agent
from tests.support.master.holds import key_of
from tests.support.master.reuse import Ended, a_real_agent, results, run


def docker(*words: str) -> None:
    subprocess.run(["docker", *words], check=True, capture_output=True)


@pytest.fixture
def image() -> Iterator[str]:
    require_engine()
    docker("tag", "busybox", name := f"moving-{wire.new_id()}:1")
    yield name
    docker("rmi", name)


async def until_ready(api: Api) -> None:
    _, agents = await until(lambda: api.call("GET", "/api/v1/agents"), 60, is_there=lambda said: said[1]["items"])
    sessions = api.master.context.sessions
    await until(lambda: asyncio.sleep(0, sessions.takes_work(agents["items"][0]["id"])), 60)


@pytest.mark.engine
@pytest.mark.parametrize("runtime", ["docker", "oci"])
async def test_a_tag_that_has_moved_on_the_agent_is_a_miss(tmp_path: Path, image: str, runtime: str) -> None:
    text = f"name: Who\nimage: {image}\nreuse: true\nrun: id -u"

    async def runs(count: int) -> list[Ended]:
        settings = {"runtime": "docker", "engine": require_engine()}
        if runtime == "oci":
            docker("save", "-o", archive := str(tmp_path / "image.tar"), image)
            settings = oci_settings() | {"image_archives": [archive]}
        async with a_real_agent([api.url], tmp_path, **settings):
            await until_ready(api)
            return [await run(api, text) for _ in range(count)]

    async with a_master(tmp_path / "master") as api:
        assert [(one.hits, await one.get("logs")) for one in await runs(2)] == [([], "0\n"), (["main"], "0\n")]
        docker("tag", "nonroot:1", image)
        moved, again = await runs(2)
        assert (moved.miss(), again.hits) == (f"the image {image} has changed since Who#1", ["main"])
        assert await again.get("logs") == await moved.get("logs") != "0\n"


@pytest.mark.parametrize(
    ("runtime", "ids", "said"),
    [
        ("docker", {"alpine": "1"}, ""),
        ("docker", {}, "the image alpine was removed from its agent, and may have changed since a#1"),
        ("docker", {"alpine": "2"}, "the image alpine has changed since a#1"),
        ("sandbox", {}, "the runtime has changed from docker to sandbox since a#1"),
        ("docker", None, "its agent has not reported whether the images have changed since a#1"),
    ],
)
async def test_agent_that_produced_a_result_is_asked_whether_its_images_changed(
    tmp_path: Path, runtime: str, ids: dict[str, str] | None, said: str
) -> None:
    text, passed = "name: a\nimage: alpine\nreuse: true\nrun: make", Result(state=State.SUCCEEDED, exit_code=0)
    async with a_master(tmp_path) as api, an_agent(api, features=tuple(Feature)) as (agent, _):
        await api.submit(text)
        await agent.accept(assign := await agent.receive(wire.Assign))
        # A digest cannot change, so it is not checked.
        observed = ObservedInputs(images={"alpine": "1", "evicted@sha256:2": "2"})
        await agent.report(Finished(**key_of(assign), result=passed, observed=observed))
        second = await api.submit(text)
        asked = await agent.receive(wire.AskImages)
        await agent.send(wire.ImageIds(question=asked.question, runtime=runtime, ids=ids))
        shown = await until(lambda: api.run(second["id"]), 60, is_there=lambda one: one["tasks"][0]["reuse"])
        assert (asked.names, shown["tasks"][0]["reuse"]["reason"]) == (("alpine",), said)


async def test_reuse_requires_an_agent_that_reports_its_inputs(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api, features=tuple(set(Feature) - {Feature.REUSE})):
        made = await api.submit("name: a\nimage: alpine\nreuse: true\nrun: make")
        shown = await until(lambda: api.run(made["id"]), 60, is_there=lambda one: one["tasks"][0]["waiting"])
        assert "lacks the key reuse: upgrade it" in shown["tasks"][0]["waiting"]
        async with an_agent(api, features=tuple(Feature)) as (agent, _):
            await agent.accept(assign := await agent.receive(wire.Assign))
            await agent.finish(assign)
        assert ((await api.ended(made["id"]))["state"], await results(api)) == ("succeeded", [])


async def test_reuse_still_checks_images_on_an_agent_that_accepts_no_work(tmp_path: Path) -> None:
    text, passed = "name: a\nimage: alpine\nreuse: true\nrun: make", Result(state=State.SUCCEEDED, exit_code=0)
    async with a_master(tmp_path, lease=600) as api, an_agent(api, features=tuple(Feature)) as (agent, _):
        await api.submit(text)
        await agent.accept(assign := await agent.receive(wire.Assign))
        await agent.send(wire.Leaving(reason="its disk is nearly full"))
        await agent.report(Finished(**key_of(assign), result=passed, observed=ObservedInputs(images={"alpine": "1"})))
        second = await api.submit(text)
        shown = await until(lambda: api.run(second["id"]), 60, is_there=lambda one: one["tasks"][0]["reuse"])
        assert shown["tasks"][0]["reuse"]["reason"].startswith(
            "its agent has not reported whether the images have changed"
        )
