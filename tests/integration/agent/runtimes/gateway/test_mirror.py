"""Tests of the gateway's mirror and its cache, with the oci runtime's store and a fake registry."""

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from aiohttp import ClientError, web
from aiohttp.test_utils import RawTestServer, TestClient

from pistage.agent.capacity import architecture
from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.common.registry.documents import RegistryError, digest_of
from pistage.agent.runtimes.gateway.mirror import RegistryMirror
from pistage.agent.runtimes.oci.images.store import ImageStore
from pistage.agent.runtimes.oci.privileges import Privileges
from pistage.config.services import AgentConfig
from pistage.core.plans.plan import RegistryAuth
from pistage.value import replace
from pistage.wire import Assign
from pistage.wire.secrets import RegistryLogin
from tests.support.agent.fake_master import script, task
from tests.support.agent.runtimes.registries import PASSWORD, USER
from tests.support.oci_images import FakeRegistry, Layer, blobs_of, entry, tar_of

pytestmark = pytest.mark.real_clock("compares file times with the clock")

BASE, TOP = (Layer.of(entry(name, name.encode())) for name in ("base", "top"))


@dataclass
class Puller:
    """Pulls through the mirror of one attempt, as an engine does."""

    client: TestClient[web.BaseRequest, None]
    store: ImageStore
    remarks: list[str]
    mirror: RegistryMirror

    async def get(self, name: str, path: str) -> bytes | None:
        registry, _, repository = name.partition("/")
        answer = await self.client.get(f"/v2/{repository}/{path}", params={"ns": registry})
        return await answer.read() if answer.status == 200 else None

    async def layers(self, name: str, tag: str = "latest") -> list[bytes | None] | None:
        if (content := await self.get(name, f"manifests/{tag}")) is None:
            return None
        if "manifests" in (manifest := json.loads(content)):
            return await self.layers(name, manifest["manifests"][0]["digest"])
        assert await self.get(name, f"blobs/{manifest['config']['digest']}")
        return [await self.get(name, f"blobs/{layer['digest']}") for layer in manifest["layers"]]


Pullers = Callable[..., Awaitable[Puller]]


@pytest.fixture
async def registry() -> AsyncIterator[FakeRegistry]:
    async with FakeRegistry.serving() as served:
        yield served


@pytest.fixture
async def pullers(tmp_path: Path, registry: FakeRegistry) -> AsyncIterator[Pullers]:
    """Yield a function that starts the same agent again, with one attempt whose stored login has `password`."""

    async def start(
        password: str = "", *, is_nested: bool = False, owner: str = "", checks_tags: bool = False, **settings: Any
    ) -> Puller:
        async def fetch_login(*_: object) -> RegistryLogin | None:
            return RegistryLogin(username=USER, password=password) if password else None

        async def nested(_: str) -> bool:
            return is_nested

        store = ImageStore(AgentConfig(data_dir=tmp_path, allow_docker=True, **settings), Privileges())
        await store.open()
        stack.push_async_callback(store.close)
        store.tags.background = background
        ids = dict.fromkeys(("attempt_id", "run_id", "run_name", "cluster_id"), "a")
        assign = Assign(**ids, fence=1, run_number=1, number=1, task=task(script("")), registries=(registry.address,))
        remarks: list[str] = []
        assign = replace(assign, image_owner=owner, task=replace(assign.task, checks_tags=checks_tags))
        mirror = RegistryMirror(store.gateway, assign, fetch_login, nested, remarks.append)
        return Puller(await stack.enter_async_context(TestClient(RawTestServer(mirror.handle))), store, remarks, mirror)

    async with AsyncExitStack() as stack, asyncio.TaskGroup() as background:
        yield start


def answering(status: int) -> Callable[[web.BaseRequest], Awaitable[web.Response]]:
    async def answer(_: web.BaseRequest) -> web.Response:
        return web.Response(status=status)

    return answer


async def test_an_image_is_served_unchanged_and_downloaded_once(pullers: Pullers, registry: FakeRegistry) -> None:
    name = registry.push("shop", [BASE, TOP])
    for _ in range(2):
        puller = await pullers()
        assert await puller.get(name, "manifests/latest") == registry.contents["shop", "latest"]
        assert await puller.layers(name) == [BASE.blob, TOP.blob]
    assert registry.asked.count(("GET", BASE.digest)) == 1


@pytest.mark.root
async def test_a_step_and_an_engine_share_a_download(pullers: Pullers, registry: FakeRegistry) -> None:
    puller, first, second = await pullers(), registry.push("first", [BASE]), registry.push("second", [TOP])
    await puller.store.ensure("attempt", first, None)
    assert (await puller.layers(first), await puller.layers(second)) == ([BASE.blob], [TOP.blob])
    await puller.store.ensure("attempt", second, None)
    assert [registry.asked.count(("GET", layer.digest)) for layer in (BASE, TOP)] == [1, 1]


@pytest.mark.parametrize(("policy", "expected"), [(None, TOP), ("always", TOP), ("missing", BASE), ("never", BASE)])
async def test_a_moved_tag_follows_the_pull_policy(
    pullers: Pullers, registry: FakeRegistry, policy: str | None, expected: Layer
) -> None:
    await (await pullers()).layers(name := registry.push("shop", [BASE]))
    registry.push("shop", [TOP])
    assert await (await pullers(pull=policy)).layers(name) == [expected.blob]


@pytest.mark.parametrize("status", [429, 503])
async def test_an_outage_is_retried_and_recorded_until_it_ends(
    pullers: Pullers, registry: FakeRegistry, status: int
) -> None:
    puller, name, statuses = await pullers(), registry.push("shop", [BASE]), [status] * 5

    async def fail(_: web.BaseRequest) -> web.Response | None:
        return web.Response(status=statuses.pop(), headers={"Retry-After": "0"}) if statuses else None

    registry.instead["latest"] = fail
    assert await puller.layers(name) is None
    assert [(one.status, one.is_outage) for one in puller.mirror.failures.values()] == [(status, True)]
    assert (await puller.layers(name), puller.mirror.failures) == ([BASE.blob], {})


async def test_a_failure_does_not_count_if_the_engine_resolves_the_tag_itself(
    pullers: Pullers, registry: FakeRegistry
) -> None:
    puller, name = await pullers(), registry.push("private/shop", [BASE])
    assert await puller.get(name, "manifests/latest") is None and puller.mirror.final_failures()
    assert await puller.get(name, f"blobs/{BASE.digest}") is None and not puller.mirror.final_failures()


async def test_the_login_of_a_build_applies_until_the_build_ends(pullers: Pullers, registry: FakeRegistry) -> None:
    puller, name = await pullers("wrong"), registry.push("private/shop", [BASE])
    puller.mirror.use_logins({registry.address: RegistryAuth(username=USER, password=PASSWORD)})
    assert await puller.layers(name) == [BASE.blob]
    puller.mirror.use_logins({})
    assert await puller.get(name, f"blobs/{BASE.digest}") is None
    assert [one.is_outage for one in puller.mirror.failures.values()] == [False]


async def test_referrers_are_answered_without_the_registry(pullers: Pullers, registry: FakeRegistry) -> None:
    index = await (await pullers()).get(registry.push("shop", [BASE]), f"referrers/{BASE.digest}")
    assert index and (json.loads(index)["manifests"], registry.asked) == ([], [])


async def test_pull_never_downloads_nothing(pullers: Pullers, registry: FakeRegistry) -> None:
    puller, name = await pullers(pull="never"), registry.push("shop", [BASE])
    assert await puller.layers(name) is None
    assert await puller.layers(name, digest_of(registry.contents["shop", "latest"])) is None
    assert await puller.get(name, f"blobs/{BASE.digest}") is None
    assert registry.asked == []


async def test_the_cached_image_is_used_in_an_outage_but_not_after_a_refusal(
    pullers: Pullers, registry: FakeRegistry
) -> None:
    await (await pullers()).layers(name := registry.push("shop", [BASE]))
    registry.instead["latest"] = answering(503)
    assert await (puller := await pullers()).layers(name) == [BASE.blob]
    assert "may be outdated" in puller.remarks[0]
    assert await (await pullers(pull="always")).layers(name) is None
    assert await (await pullers(checks_tags=True)).layers(name) is None
    assert await (await pullers(checks_tags=True, pull="missing")).layers(name) == [BASE.blob]
    registry.instead["latest"] = answering(403)
    assert await (await pullers()).layers(name) is None


async def test_a_private_image_needs_a_working_login_even_if_it_is_cached(
    pullers: Pullers, registry: FakeRegistry
) -> None:
    name, public = registry.push("private/shop", [BASE]), registry.push("shop", [TOP])
    digest = digest_of(registry.contents["private/shop", "latest"])
    assert await (await pullers(PASSWORD)).layers(name) == [BASE.blob]
    for password in ("", "wrong"):
        other = await pullers(password, pull="missing")
        assert [await other.layers(name, tag) for tag in ("latest", digest)] == [None, None]
        assert [await other.get(one, f"blobs/{BASE.digest}") for one in (name, public)] == [None, None]
    registry.asked.clear()
    assert await (await pullers(PASSWORD)).layers(name, digest) == [BASE.blob]
    assert ("GET", BASE.digest) not in registry.asked


async def test_a_public_mirror_does_not_hide_private_images(pullers: Pullers, registry: FakeRegistry) -> None:
    async with FakeRegistry.serving() as mirror:
        mirror.push("shop", [TOP])
        for password, repository, expected in (("", "shop", TOP), (PASSWORD, "private/shop", BASE)):
            puller = await pullers(password)
            puller.store.gateway.registries.public_mirrors = {registry.address: f"http://{mirror.address}"}
            assert await puller.layers(registry.push(repository, [BASE])) == [expected.blob]


async def test_a_registry_inside_the_attempt_is_not_shadowed(pullers: Pullers, registry: FakeRegistry) -> None:
    assert await (await pullers(is_nested=True)).layers(registry.push("shop", [BASE])) is None


async def test_only_manifests_and_reads_are_answered(pullers: Pullers, registry: FakeRegistry) -> None:
    puller, name = await pullers(), registry.push("shop", [BASE])
    registry.contents["shop", "other"] = b'{"password": "of another service"}'
    assert [await puller.get(name, path) for path in ("manifests/other", "blobs/latest", "tags/list")] == [None] * 3
    assert (await puller.client.put("/v2/shop/manifests/latest", params={"ns": registry.address})).status == 404


async def test_no_byte_of_a_blob_with_another_digest_is_passed_on(pullers: Pullers, registry: FakeRegistry) -> None:
    puller, received = await pullers(), bytearray()
    registry.contents["shop", BASE.digest] = b"the page of another service"
    answer = await puller.client.get(f"/v2/shop/blobs/{BASE.digest}", params={"ns": registry.address})
    with pytest.raises(ClientError):
        async for chunk in answer.content.iter_any():
            received += chunk
    assert not received


async def test_a_local_image_is_listed_with_its_platform_and_only_under_its_name(
    pullers: Pullers, registry: FakeRegistry, tmp_path: Path
) -> None:
    name, configuration = registry.push("shop", [TOP]), {"architecture": "arm", "variant": "v7", "os": "linux"}
    content = json.dumps(configuration | {"rootfs": {"diff_ids": [BASE.diff_id]}}).encode()
    listed = json.dumps([{"Config": "c", "RepoTags": [f"{name}:latest"], "Layers": ["l"]}]).encode()
    (tmp_path / "a.tar").write_bytes(tar_of(entry("manifest.json", listed), entry("c", content), entry("l", BASE.blob)))
    puller = await pullers(image_archives=[tmp_path / "a.tar"])
    [one] = json.loads(await puller.get(name, "manifests/latest") or "")["manifests"]
    assert (one["platform"], await puller.layers(name), registry.asked) == (configuration, [BASE.blob], [])
    assert b"tar+gzip" in (await puller.get(name, f"manifests/{one['digest']}") or b"")
    assert await puller.get(f"{name}2", f"blobs/{BASE.digest}") is None


async def test_a_damaged_file_is_downloaded_again(pullers: Pullers, registry: FakeRegistry, tmp_path: Path) -> None:
    puller, name = await pullers(), registry.push("shop", [BASE])
    await puller.layers(name)
    next(file for file in tmp_path.glob("image_files/*") if file.read_bytes() == BASE.blob).write_bytes(b"cut")
    with pytest.raises(ClientError):
        await puller.layers(name)
    assert await puller.layers(name) == [BASE.blob]


async def test_an_emptied_file_is_downloaded_again(pullers: Pullers, registry: FakeRegistry, tmp_path: Path) -> None:
    puller, name = await pullers(), registry.push("shop", [BASE])
    await puller.layers(name)
    next(file for file in tmp_path.glob("image_files/*") if file.read_bytes() == BASE.blob).write_bytes(b"")
    assert await puller.layers(name) == [BASE.blob]


async def test_the_cache_stays_within_images_max(pullers: Pullers, registry: FakeRegistry, tmp_path: Path) -> None:
    puller = await pullers(images_max=30_000)
    for number in range(4):
        layer = Layer.of(entry(str(number)), pack=bytes)
        assert await puller.layers(registry.push("shop", [layer])) == [layer.blob]
    assert 10_000 < sum(file.stat().st_size for file in tmp_path.glob("image_files/*")) <= 30_000 + len(layer.blob)


# --- built images -----------------------------------------------------------------------------------------------------


async def built(puller: Puller, *layers: Layer, owner: str = "") -> str:
    """Give the agent a built image, and return its name."""
    (top, blobs), gateway = blobs_of(layers, {}), puller.store.gateway
    for content in blobs.values():
        await gateway.files.built_by(owner).put(content)
    await gateway.adopt(name := f"pistage-build:{owner}{top['digest'][7:]}")
    return name


async def test_a_built_image_is_kept_under_its_digest_until_it_is_evicted(pullers: Pullers) -> None:
    name = await built(puller := await pullers(), BASE, TOP)
    gateway = puller.store.gateway
    assert await puller.layers("docker.io/library/pistage-build", name[-64:]) == [BASE.blob, TOP.blob]
    assert await puller.store.find_local(name) and not await puller.store.find_local("alpine:3")
    assert not await gateway.files.disk_cache(lambda: [name]).list_unused()
    assert all([await item.evict() for item in await gateway.files.disk_cache(list).list_unused()])
    assert not await puller.store.find_local(name)
    assert await puller.layers("docker.io/library/pistage-build", name[-64:]) is None


async def test_a_built_image_and_its_layers_are_served_only_to_its_owner(pullers: Pullers) -> None:
    owner, other, repository = await pullers(owner="a"), await pullers(owner="b"), "docker.io/library/pistage-build"
    digits = (await built(owner, BASE, owner="a"))[-64:]
    assert await owner.layers(repository, f"a{digits}") == [BASE.blob]
    for wanted in (f"a{digits}", f"b{digits}", digits, f"sha256:{digits}"):
        assert await other.get(repository, f"manifests/{wanted}") is None
    assert await other.get(repository, f"blobs/{BASE.digest}") is None
    assert not await other.store.find_local(f"pistage-build:b{digits}")


async def test_an_image_without_its_layers_is_refused(pullers: Pullers) -> None:
    with pytest.raises(RegistryError, match="damaged"):
        await built(await pullers(), Layer(BASE.blob[::-1], BASE.digest, BASE.diff_id))


async def test_an_image_for_other_platforms_is_refused_with_their_names(pullers: Pullers) -> None:
    platform = {"os": "linux", "architecture": "s390x" if architecture() != "s390x" else "amd64"}
    index = json.dumps({"manifests": [blobs_of([BASE], {})[0] | {"platform": platform}]}).encode()
    gateway = (await pullers()).store.gateway
    digest = await gateway.files.built_by("").put(index)
    with pytest.raises(RegistryError, match=platform["architecture"]):
        await gateway.adopt(f"pistage-build:{digest[7:]}")


@pytest.mark.root
async def test_a_built_image_gets_no_private_layer_by_naming_it(pullers: Pullers, registry: FakeRegistry) -> None:
    store = (puller := await pullers()).store
    await store.ensure("owner", registry.push("shop", [BASE]), None)
    name = await built(puller, Layer(TOP.blob, TOP.digest, BASE.diff_id))
    with pytest.raises(ExecutionError, match="could not be pulled"):
        await store.ensure("other", name, None)


@pytest.mark.parametrize("head", [401, 405, 200])
async def test_layers_need_no_head_request(pullers: Pullers, registry: FakeRegistry, head: int) -> None:
    async def answer(request: web.BaseRequest) -> web.StreamResponse | None:
        return web.StreamResponse(status=head) if request.method == "HEAD" else None  # it has no Content-Length

    registry.instead |= {BASE.digest: answer, TOP.digest: answer}
    first, second = registry.push("private/first", [BASE]), registry.push("private/second", [TOP])
    assert await (await pullers(PASSWORD)).layers(first) == [BASE.blob]
    assert [method for method, last in registry.asked if last == BASE.digest] == ["GET"]
    # An engine that has kept the manifests asks only for layers. The first one is cached, and needs a working login.
    assert await (await pullers(PASSWORD)).get(first, f"blobs/{BASE.digest}") == BASE.blob
    assert await (await pullers(PASSWORD)).get(second, f"blobs/{TOP.digest}") == TOP.blob
    assert await (await pullers("wrong")).get(first, f"blobs/{BASE.digest}") is None


async def test_a_refused_layer_of_a_served_manifest_is_left_to_the_engine(
    pullers: Pullers, registry: FakeRegistry
) -> None:
    puller, name = await pullers(), registry.push("shop", [BASE, TOP])
    registry.instead[TOP.digest] = answering(403)
    assert await puller.layers(name) == [BASE.blob, None]
    assert [one.status for one in puller.mirror.failures.values()] == [403]
    del registry.instead[TOP.digest]
    assert (await puller.layers(name), puller.mirror.failures) == ([BASE.blob, TOP.blob], {})
