"""Tests of pulling and caching container images in the OCI runtime, which runs containers without Docker.

They use real processes to unpack layers, and a fake registry that can misbehave. Images can also come from a local OCI
layout or a `docker save` archive.
"""

import asyncio
import gzip
import json
import os
import random
import subprocess
import sys
import tarfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from pistage.agent.capacity import architecture
from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.common.registry.documents import digest_of
from pistage.agent.runtimes.oci.images.store import ImageStore, StoredImage
from pistage.agent.runtimes.oci.privileges import Privileges
from pistage.config.services import AgentConfig
from pistage.core.plans.plan import FailureClass, RegistryAuth
from tests.support.agent.runtimes.registries import PASSWORD, USER
from tests.support.oci_images import FakeRegistry, Layer, entry, tar_of, write_archive
from tests.support.waiting import until

pytestmark = [pytest.mark.root, pytest.mark.real_clock("compares file times with the clock")]

LOGIN = RegistryAuth(username=USER, password=PASSWORD)
BASE, TOP, OTHER = (Layer.of(entry(name, name.encode())) for name in ("base", "top", "other"))
LARGE = Layer.of(entry("large", random.Random(1).randbytes(600_000)))
DAY_S = 86400

Stores = Callable[..., Awaitable[ImageStore]]


@pytest.fixture
async def registry() -> AsyncIterator[FakeRegistry]:
    async with FakeRegistry.serving() as served:
        yield served


@pytest.fixture
async def stores(tmp_path: Path) -> AsyncIterator[Stores]:
    """Yield a function that opens a store as a newly started agent would. All stores share one image directory."""
    opened: list[ImageStore] = []

    async def start(agent: str = "agent", privileges: Privileges | None = None, **settings: Any) -> ImageStore:
        config = AgentConfig(data_dir=tmp_path / agent, **{"images_dir": tmp_path / "images"} | settings)
        opened.append(ImageStore(config, privileges or Privileges()))
        await opened[-1].open()
        return opened[-1]

    yield start
    for store in opened:
        await store.close()


def names_in(image: StoredImage) -> list[str]:
    return [file.name for layer in image.layers for file in (image.directory / layer).iterdir()]


def left_in(tmp_path: Path) -> list[str]:
    """Return the file names in all layers, complete or not."""
    found = (*tmp_path.glob("images/*/layers/*/*"), *tmp_path.glob("images/*/work/*/*/*"))
    return sorted(file.name for file in found)


async def refusal(store: ImageStore, name: str, auth: RegistryAuth | None = None) -> str:
    with pytest.raises(ExecutionError, match="could not be pulled") as raised:
        await store.ensure("refused", name, auth)
    assert raised.value.failure is FailureClass.PULL
    store.release("refused")
    return raised.value.reason


async def half_of(request: web.BaseRequest, blob: bytes) -> web.StreamResponse:
    answer = web.StreamResponse(headers={"Content-Length": str(len(blob))})
    await answer.prepare(request)
    await answer.write(blob[: len(blob) * 3 // 4])
    return answer


async def test_image_is_pulled_once_for_all_attempts(stores: Stores, registry: FakeRegistry, tmp_path: Path) -> None:
    store, name = await stores(), registry.push("tool", [BASE, TOP], Cmd=["go"], StopSignal="SIGINT")
    image, *others = await asyncio.gather(*(store.ensure(f"a{number}", name, None) for number in range(8)))
    assert others == [image] * 7
    assert (names_in(image), image.configuration.command) == (["top", "base"], ("go",))
    assert len(registry.asked) == len(set(registry.asked)) == 4
    assert image.directory.parent.stat().st_mode & 0o777 == 0o700  # layers may contain setuid files

    async def no_login() -> None:
        raise AssertionError("a public image needs none")

    assert await (await stores()).ensure("later", f"{name}:latest", None, no_login) == image
    assert len(registry.asked) == 4


async def test_images_share_layers(stores: Stores, registry: FakeRegistry) -> None:
    store, names = await stores(), [registry.push("one", [BASE, TOP]), registry.push("two", [BASE, OTHER])]
    one, two = await asyncio.gather(*(store.ensure("a", name, None) for name in names))
    assert one.layers[-1] == two.layers[-1]
    assert registry.asked.count(("GET", BASE.digest)) == 1


async def test_layers_may_be_plain_or_compressed_in_several_frames(stores: Stores, registry: FakeRegistry) -> None:
    zstd = pytest.importorskip("zstandard").compress
    skipped = b"\x50\x2a\x4d\x18\x02\x00\x00\x00xx"
    layers = [
        Layer.of(entry("plain"), pack=bytes),
        Layer.of(entry("gzip"), pack=lambda tar: gzip.compress(tar[:100]) + gzip.compress(tar[100:])),
        Layer.of(entry("zstd"), pack=lambda tar: skipped + zstd(tar[:100]) + zstd(tar[100:]) + skipped),
        Layer.of(),
    ]
    assert names_in(await (await stores()).ensure("a", registry.push("all", layers), None)) == ["zstd", "gzip", "plain"]


@pytest.mark.parametrize("is_rootless", [False, True])
async def test_overlay_mount_of_the_layers_shows_the_files_of_the_image(
    stores: Stores, registry: FakeRegistry, tmp_path: Path, is_rootless: bool
) -> None:
    class OneId(Privileges):
        prefix = ("unshare", "--map-root-user")

    privileges = OneId(uids=1, gids=1) if is_rootless else Privileges()
    buried = Layer.of(entry("buried"))
    base = Layer.of(entry(".wh..wh..opq"), entry("gone"), entry("dir/old"), entry("own", uid=7, gid=7, mode=0o6755))
    changes = Layer.of(entry(".wh.gone"), entry("dir/.wh..wh..opq"), entry("dir/new"), entry(".wh.top"))
    name = registry.push("many", [buried, base, TOP, changes, *[OTHER, TOP] * 60])
    image = await (await stores(privileges=privileges)).ensure("a", name, None)
    (merged := tmp_path / "merged").mkdir()
    options = f"lowerdir={':'.join(image.layers)}{',userxattr' * is_rootless}"
    script = f"mount -t overlay -o {options} overlay {merged} && cd {merged} && stat -c '%n %u %a' $(find * -type f)"
    argv = [*privileges.prefix, "unshare", "--mount", "sh", "-c", script]
    shown = await asyncio.to_thread(subprocess.check_output, argv, cwd=image.directory, text=True)
    own = "own 0 755" if is_rootless else "own 7 6755"
    assert shown.splitlines() == ["dir/new 0 644", "other 0 644", own, "top 0 644"]


@pytest.mark.nightly("tests/integration/agent/runtimes/oci/images/test_unpacker.py")
async def test_maximum_number_of_layers_can_be_mounted(stores: Stores, registry: FakeRegistry, tmp_path: Path) -> None:
    name = registry.push("many", [Layer.of(entry(str(number))) for number in range(128)])
    image = await (await stores()).ensure("a", name, None)
    (merged := tmp_path / "merged").mkdir()
    script = f"mount -t overlay -o lowerdir={':'.join(image.layers)} overlay {merged} && ls {merged} | wc -l"
    argv = ["unshare", "--mount", "sh", "-c", script]
    assert await asyncio.to_thread(subprocess.check_output, argv, cwd=image.directory) == b"128\n"


@pytest.mark.parametrize(
    ("layers", "reason"),
    [
        ([replace(OTHER, digest=BASE.digest)], "is damaged: its digest is"),
        ([replace(OTHER, diff_id=BASE.diff_id)], "is damaged: its diff id is"),
        ([Layer.of(entry("../out"), entry("large", os.urandom(3_000_000)), pack=bytes)], "'../out', which leads out"),
        ([Layer.of(entry("zeros", bytes(8_000_000)))], "larger than the agent's images_max"),
        ([Layer.of(entry(name, bytes(3_000_000))) for name in "ab"], "larger than the agent's images_max"),
        ([BASE] * 129, "129 layers"),
        ([], "0 layers"),
    ],
)
async def test_bad_image_is_rejected_without_poisoning_the_store(
    stores: Stores, registry: FakeRegistry, tmp_path: Path, layers: list[Layer], reason: str
) -> None:
    store = await stores(images_max="5Mi")
    assert reason in await refusal(store, registry.push("bad", layers))
    assert names_in(await store.ensure("a", registry.push("good", [BASE]), None)) == ["base"]
    await store.tidy(bytes_max=0)
    assert left_in(tmp_path) == ["base"]


async def test_decompression_bomb_is_rejected_before_it_is_written(
    stores: Stores, registry: FakeRegistry, tmp_path: Path
) -> None:
    header = entry("zeros", size=512 * 2**20)[0].tobuf()
    blob = gzip.compress(header) + gzip.compress(bytes(2**20)) * 512
    name = registry.push("bomb", [Layer(blob, digest_of(blob), BASE.diff_id)])
    assert "out of proportion to its size" in await refusal(await stores(), name)
    assert left_in(tmp_path) == []


async def test_cached_private_image_still_requires_its_login(stores: Stores, registry: FakeRegistry) -> None:
    store, name = await stores(), registry.push("private/tool", [BASE])
    image = await store.ensure("a", name, LOGIN)
    asked = len(registry.asked)
    assert await store.ensure("b", name, LOGIN) == image and len(registry.asked) == asked
    for other in (name, f"{name}@{image.configuration.digest}"):
        assert "401" in await refusal(store, other)
        assert "guessed" not in await refusal(store, other, replace(LOGIN, password="guessed"))

    restarted = await stores()
    assert await restarted.ensure("a", name, None) == image  # an attempt that the restarted agent adopted
    assert "401" in await refusal(restarted, name)
    assert await restarted.ensure("c", name, LOGIN) == image
    assert registry.asked.count(("GET", BASE.digest)) == 1


async def test_knowing_the_digest_of_a_private_layer_grants_no_access(stores: Stores, registry: FakeRegistry) -> None:
    store = await stores()
    await store.ensure("a", registry.push("private/tool", [BASE]), LOGIN)
    name = registry.push("same", [BASE])
    del registry.contents["same", BASE.digest]
    assert "404" in await refusal(store, name)
    assert "its diff id" in await refusal(store, registry.push("known", [replace(OTHER, diff_id=BASE.diff_id)]))
    async with FakeRegistry.serving() as other:  # responds to HEAD with 200, but serves different bytes
        assert "its digest" in await refusal(store, other.push("claims", [replace(BASE, blob=OTHER.blob)]))
        assert names_in(await store.ensure("b", other.push("has", [BASE]), None)) == ["base"]


@pytest.mark.parametrize("knows_ranges", [True, False])
async def test_interrupted_download_resumes_with_a_new_token(
    stores: Stores, registry: FakeRegistry, knows_ranges: bool
) -> None:
    seen: list[tuple[str | None, int | None]] = []

    async def token(_: web.BaseRequest) -> web.Response:
        return web.json_response({"token": f"t{len(seen)}"})

    async def blob(request: web.BaseRequest) -> web.StreamResponse | None:
        seen.append((request.headers.get("Authorization"), request.http_range.start))
        if len(seen) in {1, 3}:
            return web.Response(status=401, headers={"WWW-Authenticate": 'Bearer realm="/v2/any/x/token"'})
        if len(seen) == 2:
            answer = await half_of(request, LARGE.blob)
            answer.force_close()
            return answer
        return None if knows_ranges else web.Response(body=LARGE.blob)

    registry.instead = {"token": token, LARGE.digest: blob}
    assert names_in(await (await stores()).ensure("a", registry.push("tool", [LARGE]), None)) == ["large"]
    assert [token for token, _ in seen] == [None, "Bearer t1", "Bearer t1", "Bearer t3"]
    assert seen[-1][1]


async def test_oversized_or_stalled_download_fails(stores: Stores, registry: FakeRegistry) -> None:
    name, ended = registry.push("tool", [BASE]), asyncio.Event()
    registry.contents["tool", BASE.digest] += b"more"
    assert "sent more than" in await refusal(await stores(), name)

    async def never(_: web.BaseRequest) -> None:
        await ended.wait()

    registry.instead[BASE.digest] = never
    assert "pull_timeout" in await refusal(await stores(pull_timeout=0.2), name)
    ended.set()


async def test_only_unused_layers_are_evicted_by_age_and_size(
    stores: Stores, registry: FakeRegistry, tmp_path: Path
) -> None:
    store, sharing = await stores(), await stores("another")
    one, two = registry.push("one", [BASE, TOP]), registry.push("two", [BASE, OTHER])
    for holder, name in (("a", one), ("b", two), ("c", one)):
        await store.ensure(holder, name, None)
    await sharing.tidy(bytes_max=0, now=time.time() + 100 * DAY_S)
    assert left_in(tmp_path) == ["base", "other", "top"]

    store = await stores()
    store.sweep(())
    await store.tidy(bytes_max=10_000)  # two layers
    assert left_in(tmp_path) == ["base", "top"]
    assert names_in(await sharing.ensure("d", two, None)) == ["other", "base"]
    await store.tidy(now=time.time() + 15 * DAY_S)
    assert left_in(tmp_path) == ["base", "other"]
    (tmp_path / "another").rename(tmp_path / "removed")
    await store.tidy(now=time.time() + 15 * DAY_S)
    assert left_in(tmp_path) == [] == list(tmp_path.glob("images/*/names/*"))


async def test_unsynced_layers_are_pulled_again_after_a_reboot(
    stores: Stores, registry: FakeRegistry, tmp_path: Path
) -> None:
    store = await stores()
    await store.ensure("a", registry.push("one", [BASE]), None)
    await store.tidy(now=time.time() + 3600)
    await store.ensure("a", two := registry.push("two", [BASE, TOP]), None)
    boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    for record in tmp_path.glob("images/*/layers/*.json"):
        record.write_text(record.read_text().replace(boot, "an earlier one"))
    assert names_in(await (await stores()).ensure("b", two, None)) == ["top", "base"]
    assert [registry.asked.count(("GET", layer.digest)) for layer in (BASE, TOP)] == [1, 2]


_PULLING = """
import asyncio, sys
from pistage.agent.runtimes.oci.images.store import AgentConfig, ImageStore, Privileges
async def pull():
    store = ImageStore(AgentConfig(data_dir=sys.argv[1] + "/agent", images_dir=sys.argv[1] + "/images"), Privileges())
    await store.open()
    await store.ensure("killed", sys.argv[2], None)
asyncio.run(pull())
"""


async def test_killed_pull_leaves_no_usable_partial_layer(
    stores: Stores, registry: FakeRegistry, tmp_path: Path
) -> None:
    name, ended, store = registry.push("tool", [LARGE]), asyncio.Event(), await stores()

    async def stuck(request: web.BaseRequest) -> web.StreamResponse:
        del registry.instead[LARGE.digest]
        answer = await half_of(request, LARGE.blob)
        await ended.wait()
        return answer

    registry.instead[LARGE.digest] = stuck
    agent = await asyncio.create_subprocess_exec(sys.executable, "-c", _PULLING, tmp_path, name)
    try:
        await until(lambda: left_in(tmp_path) == ["large"])
        await store.tidy(bytes_max=0)
        assert left_in(tmp_path) == ["large"]
    finally:
        agent.kill()
        await agent.wait()
        ended.set()
    image = await store.ensure("killed", name, None)
    assert (image.directory / image.layers[0] / "large").stat().st_size == 600_000
    await store.tidy()
    assert left_in(tmp_path) == ["large"]


async def test_pull_to_a_full_disk_marks_the_attempt_lost_and_evicts_layers(
    stores: Stores, registry: FakeRegistry, tmp_path: Path
) -> None:
    (disk := tmp_path / "images").mkdir()
    await asyncio.to_thread(subprocess.run, ["mount", "-t", "tmpfs", "-o", "size=1m", "tmpfs", disk], check=True)
    try:
        store, name = await stores(), registry.push("tool", [LARGE])
        await store.ensure("a", registry.push("old", [Layer.of(entry("old", bytes(600_000)))]), None)
        store.release("a")
        with pytest.raises(ExecutionError, match="No space left on device") as raised:
            await store.ensure("b", name, None)
        assert (raised.value.failure, left_in(tmp_path)) == (FailureClass.LOST, [])
        assert names_in(await store.ensure("c", name, None)) == ["large"]
    finally:
        await asyncio.to_thread(subprocess.run, ["umount", "--lazy", disk], check=True)


@pytest.mark.parametrize(("file", "named"), [("layout", "example.org/tool:1"), ("tool.tar", "1")])
async def test_oci_layout_takes_precedence_over_registries(
    stores: Stores, tmp_path: Path, file: str, named: str
) -> None:
    name = named if ":" in named else f"tool:{named}"
    store = await stores(image_archives=[write_archive(tmp_path / file, named, [BASE], User="7")])
    image = await store.ensure("a", name, None)
    assert (names_in(image), image.configuration.user) == (["base"], "7")
    assert await store.ensure("a", f"{name.removesuffix(':1')}@{image.configuration.digest}", None) == image
    (tmp_path / file).rename(tmp_path / "before")
    assert "of the agent's image_archives cannot be read" in await refusal(store, name)
    write_archive(tmp_path / file, named, [BASE, TOP])
    assert names_in(await store.ensure("b", name, None)) == ["top", "base"]
    assert await store.ensure("a", name, None) == image


async def test_docker_save_archive_with_symlinked_layers_is_read(
    stores: Stores, registry: FakeRegistry, tmp_path: Path
) -> None:
    name, saved = f"{registry.address}/tool:1", tmp_path / "saved.tar"
    listed = [{"Config": "c.json", "RepoTags": [name], "Layers": ["1/layer.tar", "2/layer.tar", "3/layer.tar"]}]
    content = tar_of(
        entry("manifest.json", json.dumps(listed).encode()),
        entry("c.json", json.dumps({"rootfs": {"diff_ids": [BASE.diff_id, TOP.diff_id, BASE.diff_id]}}).encode()),
        entry("1/layer.tar", gzip.decompress(BASE.blob)),
        entry("2/layer.tar", TOP.blob),
        entry("3/layer.tar", kind=tarfile.SYMTYPE, linkname="../1/layer.tar"),
    )
    saved.write_bytes(gzip.compress(content))
    store = await stores(image_archives=[saved])
    assert "decompress it" in await refusal(store, name)
    saved.write_bytes(content)
    assert (names_in(await store.ensure("a", name, None)), registry.asked) == (["base", "top"], [])


async def test_a_layout_may_have_one_name_for_several_platforms(stores: Stores, tmp_path: Path) -> None:
    entries = []
    for layer, name in ((OTHER, "s390x"), (TOP, architecture())):
        index = write_archive(tmp_path / "layout", "tool:1", [layer]) / "index.json"
        entries += [one | {"platform": {"architecture": name}} for one in json.loads(index.read_text())["manifests"]]
    index.write_text(json.dumps({"manifests": entries}))
    store = await stores(image_archives=[index.parent])
    assert names_in(await store.ensure("a", "tool:1", None)) == ["top"]
