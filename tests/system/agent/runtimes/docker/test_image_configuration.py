"""Tests of images that the engine describes without a configuration, as Docker 28 does with the containerd store."""

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Any

import pytest

from pistage.agent.runtimes.docker.engine.client import Engine
from pistage.agent.runtimes.docker.engine.errors import EngineError
from pistage.core.model import State
from pistage.core.plans.plan import Step
from pistage.wire import new_id
from tests.support.agent.fake_master import FakeMaster, script, task
from tests.support.agent.runtimes.contexts import client_of
from tests.support.e2e.processes import until

pytestmark = [pytest.mark.engine, pytest.mark.usefixtures("docker_agent")]


@pytest.fixture(autouse=True)
def empty_descriptions(monkeypatch: pytest.MonkeyPatch) -> None:
    image = Engine.image

    async def emptied(client: Engine, name: str) -> dict[str, Any] | None:
        known = await image(client, name)
        return known and known | {"Os": "", "Architecture": "", "Config": {"User": ""}}

    monkeypatch.setattr(Engine, "image", emptied)


@asynccontextmanager
async def an_image(engine: str, *changes: str) -> AsyncIterator[str]:
    """Yield the name of a copy of busybox with these Dockerfile instructions."""
    name = f"pistage-test-{new_id()}".lower()
    async with client_of(engine) as client:
        await client.create(name, {"Image": "busybox", "Cmd": ["true"]})
        try:
            query = {"container": name, "repo": name, "tag": "1", "changes": "\n".join(changes)}
            await client.json("POST", "commit", query=query, body={})
        finally:
            await client.remove(name)
        try:
            yield f"{name}:1"
        finally:
            await until(lambda: client.remove_image(f"{name}:1"))  # once its containers are gone


async def test_steps_get_the_configuration_of_their_image(master: FakeMaster, engine: str) -> None:
    changes = ("USER 1000", "WORKDIR /tmp", "ENV WORD=set", 'ENTRYPOINT ["sh", "-c"]', 'CMD ["echo $(id -u) $WORD"]')
    steps = (
        script("id -u; touch file"),
        script("id -u; touch file", id="2", context="c2"),
        Step(id="3", name="3", context="c2"),
    )
    async with an_image(engine, *changes) as image:
        end = await master.run(task(*steps, image=image))
    assert end.result.state is State.SUCCEEDED, end.result.reason
    assert [master.stdout(end.attempt_id, step) for step in "123"] == [b"1000\n", b"1000\n", b"1000 set\n"]


def reject_containers_without_a_command(monkeypatch: pytest.MonkeyPatch) -> None:
    create = Engine.create

    async def strict(client: Engine, name: str, body: Mapping[str, Any]) -> str:
        if "Cmd" not in body and "Entrypoint" not in body:
            raise EngineError(400, "no command specified")
        return await create(client, name, body)

    monkeypatch.setattr(Engine, "create", strict)


async def test_image_without_a_command_keeps_its_user(
    master: FakeMaster, engine: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    reject_containers_without_a_command(monkeypatch)
    async with an_image(engine, "USER 1000") as image:
        end = await master.run(task(script("id -u"), Step(id="2", name="2", context="c1"), image=image))
    assert master.stdout(end.attempt_id) == b"1000\n"
    assert "its image has no command" in end.result.reason


async def test_task_fails_if_the_configuration_cannot_be_read(
    master: FakeMaster, engine: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    reject_containers_without_a_command(monkeypatch)
    async with an_image(engine, "USER 1000", 'ENTRYPOINT ["id"]') as image:
        end = await master.run(task(script("id -u"), script("true", id="2"), image=image))
    assert (end.result.state, master.stdout(end.attempt_id)) == (State.FAILED, b"")
    assert f"the engine did not report the user and command of image {image}" in end.result.reason
