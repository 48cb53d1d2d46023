"""Tests of what a `publish` step decides, against a registry that has an image without layers."""

import json
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NoReturn

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from pistage.agent.attempt.publishing import AttemptPublisher
from pistage.agent.logs.masking import Masks
from pistage.agent.runtimes.common.contract import ExecutionError, no_login
from pistage.agent.runtimes.common.registry.documents import digest_of
from pistage.config.services import AgentConfig
from pistage.core.model import State
from pistage.core.plans.git import GitEvent, GitFacts
from pistage.core.plans.plan import FailureClass
from pistage.value import replace
from tests.support.agent.fake_master import FakeMaster, an_assign
from tests.support.agent.fixtures import StartAgent
from tests.support.core.definition.documents import only_task
from tests.support.kubernetes.simulation import a_simulated_cluster

DIGEST = digest_of(b"{}")
BUILT = f"pistage-build:{DIGEST[7:]}"
PASSWORD = "pw"


@dataclass
class Registry:
    host: str = ""
    status: int = 201
    manifests: dict[str, bytes] = field(default_factory=lambda: {f"shop/manifests/{DIGEST}": b"{}"})
    written: list[str] = field(default_factory=list)

    async def answer(self, request: web.BaseRequest) -> web.Response:
        if request.method == "PUT":
            self.written.append(request.path)
            errors = {"errors": [{"code": "X", "message": f"not with {PASSWORD}"}]}
            return web.json_response(errors, status=self.status, headers={"Retry-After": "0"})
        if content := self.manifests.get(request.path.removeprefix("/v2/")):
            return web.Response(body=content, headers={"Docker-Content-Digest": digest_of(content)})
        return web.Response(status=404)


@pytest.fixture
async def registry() -> AsyncIterator[Registry]:
    made = Registry()
    async with RawTestServer(made.answer) as server:
        made.host = f"127.0.0.1:{server.port}"
        yield made


async def expired(name: str) -> NoReturn:
    raise ExecutionError(FailureClass.LOST, "the image has expired")


async def published(
    tags: str, image: str = BUILT, password: str | None = PASSWORD, settings: AgentConfig | None = None, **about: Any
) -> dict[str, bytes]:
    login = {"registry": tags.partition("/")[0], "username": "ci", "password": {"from_env": "P"}}
    options = {"image": {"from_env": "I"}, "tags": {"from_env": "T"}, "login": login}
    task = only_task(json.dumps({"name": "P", "publish": options}))
    publisher = AttemptPublisher(replace(an_assign(task), **{"is_trusted": True} | about), settings, no_login, expired)

    async def say(line: str) -> None:
        assert PASSWORD not in line

    env = {"I": image, "T": tags} | ({} if password is None else {"P": password})
    return await publisher.publish(task.first_step(), env, Masks(()), say)


async def test_a_rollback_needs_only_the_copy_in_the_registry(registry: Registry) -> None:
    outputs = await published(f"{registry.host}/shop:dev")
    assert outputs == {"image": f"{registry.host}/shop@{DIGEST}".encode(), "digest": DIGEST.encode()}
    with pytest.raises(ExecutionError, match="has expired") as raised:
        await published(f"{registry.host}/other:dev")
    assert raised.value.failure is FailureClass.PULL, "`lost` would pause the environment"
    assert registry.written == ["/v2/shop/manifests/dev"]


async def test_a_copy_that_has_lost_a_platform_is_repaired(registry: Registry) -> None:
    digest = digest_of(index := json.dumps({"manifests": [{"digest": DIGEST, "size": 2}]}).encode())
    registry.manifests |= {f"{name}/manifests/{digest}": index for name in ("shop", "cleaned")}
    await published(f"{registry.host}/cleaned:dev", f"{registry.host}/shop@{digest}")
    assert registry.written == [f"/v2/cleaned/manifests/{name}" for name in (DIGEST, "dev")]


async def test_no_tag_moves_if_another_registry_refuses_the_image(registry: Registry) -> None:
    async with RawTestServer(Registry(status=403).answer) as other:
        with pytest.raises(ExecutionError, match=r"cannot publish .*/other:dev: .* 403"):
            await published(f"{registry.host}/shop:dev,127.0.0.1:{other.port}/other:dev")
    assert not registry.written


async def test_a_tag_is_promoted_without_asking_a_mirror(registry: Registry) -> None:
    registry.manifests["shop/manifests/dev"] = b"{}"
    async with RawTestServer(Registry(manifests={"shop/manifests/dev": b"{ }"}).answer) as mirror:
        settings = AgentConfig(registry_mirrors={registry.host: f"http://127.0.0.1:{mirror.port}"})
        outputs = await published(f"{registry.host}/shop:stable", f"{registry.host}/shop:dev", settings=settings)
    assert outputs["digest"] == DIGEST.encode()


async def test_a_web_site_that_accepts_every_request_is_not_a_registry(registry: Registry) -> None:
    registry.status, registry.manifests["shop/manifests/dev"] = 200, b"<html>"
    with pytest.raises(ExecutionError, match="check that it is a registry"):
        await published(f"{registry.host}/shop:dev")


@pytest.mark.parametrize(("image", "more", "reason"), [(DIGEST, "", "output 'image'"), (BUILT, ",1.2", "HOST/NAME")])
async def test_a_lone_digest_or_tag_is_a_mistake(
    registry: Registry, monkeypatch: pytest.MonkeyPatch, image: str, more: str, reason: str
) -> None:
    monkeypatch.delattr("pistage.agent.attempt.publishing.RegistryClient")  # both names would lead to Docker Hub
    with pytest.raises(ExecutionError, match=reason):
        await published(f"{registry.host}/shop:dev{more}", image)


@pytest.mark.parametrize(("status", "failure", "tries"), [(503, "pull", 3), (429, "pull", 3), (403, "failure", 1)])
async def test_only_a_temporary_failure_is_retried(registry: Registry, status: int, failure: str, tries: int) -> None:
    registry.status = status
    with pytest.raises(ExecutionError, match=rf"cannot publish .*/shop:dev: .* {status}, 'not with \*\*\*'") as raised:
        await published(f"{registry.host}/shop:dev")
    assert (raised.value.failure, len(registry.written)) == (failure, tries)


@pytest.mark.parametrize(
    ("given", "reason"),
    [
        ({"image": ""}, "its 'image' is empty"),
        ({"image": "two words"}, "is not a valid image name"),
        ({"password": None}, "the variable P, which is not set"),
        ({"password": ""}, "the password in the variable P is empty"),
        ({"is_trusted": False, "settings": AgentConfig(allow_untrusted_build=True)}, "an untrusted run cannot"),
    ],
)
async def test_a_step_that_cannot_publish_says_why(registry: Registry, given: dict[str, Any], reason: str) -> None:
    with pytest.raises(ExecutionError, match=reason) as raised:
        await published(f"{registry.host}/shop:dev", **given)
    assert raised.value.failure is not FailureClass.PULL and not registry.written


async def test_a_working_tree_without_a_login_passes_the_image_on() -> None:
    git = GitFacts(repository="", event=GitEvent.LOCAL, commit="")
    outputs = await published("registry.invalid/shop:dev", password=None, git=git)
    assert outputs == {"image": BUILT.encode(), "digest": DIGEST.encode()}


@pytest.mark.parametrize("has_script", [False, True])
async def test_on_kubernetes_the_step_has_no_container(
    master: FakeMaster, start_agent: StartAgent, tmp_path: Path, registry: Registry, has_script: bool
) -> None:
    steps: list[Any] = [{"publish": {"image": BUILT, "tags": f"{registry.host}/shop:dev"}}]
    steps += [{"image": f"{registry.host}/tool", "run": "work"}] * has_script
    async with a_simulated_cluster(tmp_path / "kubeconfig") as cluster:
        await start_agent(runtime="kubernetes", kubeconfig=tmp_path / "kubeconfig", pull="missing")
        assign = await master.assign(only_task(json.dumps({"name": "P", "tasks": {"t": steps}})), is_trusted=True)
        await master.until(lambda: registry.written or master.end_of(assign))
        assert [len(pod["spec"]["containers"]) for pod in cluster.pods.values()] == [1] * has_script
        await cluster.finish()
        end = await master.finished(assign)
    assert (end.result.state, end.result.reason) == (State.SUCCEEDED, "")
    assert json.loads(end.outputs)["digest"] == DIGEST
