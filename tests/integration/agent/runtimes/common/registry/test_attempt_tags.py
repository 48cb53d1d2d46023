"""Tests that a deployment never runs an unchecked copy of an image tag."""

import asyncio
from collections.abc import AsyncIterator, Callable, Container
from contextlib import asynccontextmanager
from typing import Any

import pytest

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.common.pulls import PullProgress
from pistage.agent.runtimes.common.registry.attempt_images import AttemptImages
from pistage.agent.runtimes.common.registry.attempt_tags import AttemptTags
from pistage.agent.runtimes.common.registry.documents import RegistryError
from pistage.agent.runtimes.common.registry.tags import TagResolver
from pistage.core.field_versions import without_rules
from pistage.core.plans.plan import FailureClass, Task
from pistage.core.plans.registries import digest_in
from tests.support.agent.fake_master import an_assign
from tests.support.agent.fake_notes import Notes
from tests.support.core.definition.commits import a_commit, plan_at

NAME = "registry.test/ship:1"
OLD, CURRENT, RELEASED = (f"sha256:{digit * 64}" for digit in "123")


class Machine:
    """An agent's images and their registry, which answers for `NAME` with `status` until `recovers_s` have passed."""

    is_remote = False
    untraced: Container[str] = ()

    def __init__(self, status: int = 0, *, recovers_s: float = 1e9, delay_s: float = 0) -> None:
        self._status = status
        self._recovers_s = asyncio.get_running_loop().time() + recovers_s
        self._delay_s = delay_s
        self.digests = {OLD}
        self.told: list[str] = []

    async def find_local(self, name: str) -> str:
        if digest_in(name):
            return name if digest_in(name) in self.digests else ""
        return "sha256:id" if name in self.untraced else f"{name}@{OLD}"

    async def look_up(self, name: str, auth: object, local: str, on_answer: Callable[[], None]) -> str:
        await asyncio.sleep(self._delay_s)
        if name == NAME and asyncio.get_running_loop().time() < self._recovers_s:
            raise RegistryError("it is out of order", status=self._status)
        return f"{name}@{CURRENT}"

    async def ensure(self, name: str, *_: object) -> str:
        return name

    def progress_of(self, name: str) -> PullProgress:
        return PullProgress()

    def forget(self, name: str) -> None:
        pass

    async def tell(self, sentence: str) -> None:
        self.told.append(sentence)


def planned(keys: str = f"deploys: production, image: {NAME}, run: x") -> Task:
    (task,) = plan_at(a_commit(f"on: push\ntasks:\n  ship: {{{keys}}}\n")).tasks
    return task


@asynccontextmanager
async def attempt_on(machine: Machine, task: Task, pull: str | None = None, **fields: object) -> AsyncIterator[Any]:
    async def no_login(*_: object) -> None:
        return None

    resolver = TagResolver(machine, pull)
    assign = an_assign(task, **fields)
    tags = AttemptTags(resolver, assign, Notes(), no_login)
    tags.pulls.tell = machine.tell
    async with asyncio.TaskGroup() as resolver.background:
        yield AttemptImages(machine, assign, no_login, tags)


async def digest_on(machine: Machine, task: Task, pull: str | None = None, **fields: object) -> str:
    async with attempt_on(machine, task, pull, **fields) as images:
        return digest_in(await images.ensure(NAME, None))


@pytest.mark.parametrize(
    ("keys", "checks_tags"),
    [
        (f"deploys: production, image: {NAME}, run: x", True),
        (f"deploys: production, image: {NAME}, pull: missing, run: x", False),
        (f"deploys: production, image: '{NAME}@{OLD}', run: x", False),
        (f"deploys: production, image: '{NAME}@{OLD}', services: {{db: {{image: redis}}}}, run: x", True),
        ("deploys: production, build: true", True),
        (f"image: {NAME}, run: x", False),
    ],
)
def test_only_a_deployment_that_follows_a_tag_has_the_rule(keys: str, checks_tags: bool) -> None:
    assert planned(keys).checks_tags is checks_tags


@pytest.mark.parametrize("status", [0, 429, 503])
async def test_deployment_waits_for_the_registry_and_says_so(status: int) -> None:
    machine = Machine(status, recovers_s=100)
    assert await digest_on(machine, planned()) == CURRENT
    assert "waiting for the registry" in machine.told[0] and "`pull: missing`" in machine.told[0]
    assert machine.told[-1] == ""


async def test_deployment_gives_a_slow_registry_time() -> None:
    assert await digest_on(Machine(recovers_s=0, delay_s=10), planned()) == CURRENT


@pytest.mark.parametrize("status", [401, 404, 503])
async def test_deployment_starts_no_container_if_a_later_image_cannot_be_checked(status: int) -> None:
    task = planned(f"deploys: production, steps: [{{image: alpine, run: x}}, {{image: {NAME}, run: y}}]")
    machine = Machine(status)
    async with attempt_on(machine, task) as images:
        with pytest.raises(ExecutionError, match="out of order; write `pull: missing`") as caught:
            await images.ensure("alpine", None)
    assert (caught.value.failure, any(machine.told)) == (FailureClass.PULL, status == 503)


async def test_local_copy_is_used_if_the_agent_says_so_or_the_plan_lacks_the_rule() -> None:
    assert await digest_on(Machine(), planned(), pull="missing") == OLD
    assert await digest_on(Machine(), without_rules(planned())) == OLD


async def test_deployment_uses_an_image_whose_digest_the_registry_lacks() -> None:
    machine = Machine(404)
    machine.untraced = {NAME}
    async with attempt_on(machine, planned()) as images:
        assert await images.ensure(NAME, None) == NAME


async def test_rollback_uses_the_digest_of_its_release_only_if_the_agent_has_it() -> None:
    assert await digest_on(Machine(recovers_s=100), planned(), earlier_digests={NAME: RELEASED}) == CURRENT
    machine = Machine()
    machine.digests.add(RELEASED)
    assert await digest_on(machine, planned(), earlier_digests={NAME: RELEASED}) == RELEASED
