"""Tests of image tag resolution and pull policies on the `docker` and `oci` runtimes.

A tag has "moved" when it points to a new image; the registry may also be slow or down. Result caching (`reuse`)
resolves tags too, to detect that an image has changed.
"""

import asyncio
import json
import subprocess
from base64 import b64decode
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from pistage.agent.capacity import architecture
from pistage.agent.runtimes.common.registry import kept_connections, tags
from pistage.core.attempt_events import StepStarted
from pistage.core.model import State
from pistage.core.plans.plan import Mount
from pistage.master.secrets.cluster_key import make_key_file
from pistage.value import replace
from tests.support.agent.fake_master import FakeMaster, script, task
from tests.support.agent.fixtures import StartAgent, StopAgent, nothing_left
from tests.support.agent.runtimes.moving_tags import MovingTag, a_moving_tag
from tests.support.agent.runtimes.oci import leaving_nothing, oci_settings
from tests.support.agent.runtimes.registries import PASSWORD, USER, TokenService, a_registry, with_passwords
from tests.support.chaos.cluster import until
from tests.support.image_archives import CONFIG, LAYER, Pusher
from tests.support.master.fakes import Api, a_master
from tests.support.master.reuse import Ended, a_real_agent, put, run
from tests.support.oci_images import BASIC, Layer, a_layer_with_a_shell, entry, write_archive
from tests.support.ports import free_port

pytestmark = [pytest.mark.engine, pytest.mark.parametrize("runtime", ["docker", "oci"])]
INDEX = "application/vnd.oci.image.index.v1+json"


@pytest.fixture(autouse=True)
def _patience(monkeypatch: pytest.MonkeyPatch) -> None:
    """Raise the registry timeout, so that a busy machine is not mistaken for an outage."""
    monkeypatch.setattr(tags, "_ANSWER_S", 60.0)
    monkeypatch.setattr(kept_connections, "_HEAD_START_S", 60.0)


@pytest.fixture
def settings(runtime: str, engine: str, tmp_path: Path) -> dict[str, Any]:
    if runtime == "docker":
        return {"runtime": "docker", "engine": engine}
    return oci_settings() | {"images_dir": str(tmp_path / "images"), "image_archives": []}


@pytest.fixture
async def tag(engine: str) -> AsyncIterator[MovingTag]:
    async with a_moving_tag(engine) as made:
        yield made


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Api]:
    make_key_file(key := tmp_path / "key")
    async with a_master(tmp_path / "master", cluster_key_file=key) as made:
        yield made


@asynccontextmanager
async def working(api: Api, home: Path, settings: dict[str, Any]) -> AsyncIterator[None]:
    sessions = api.master.context.sessions
    async with a_real_agent([api.url], home, **settings) as agent, leaving_nothing(home / "agent"):
        await until(lambda: asyncio.sleep(0, sessions.takes_work(agent.agent_id)), 60)
        yield
        if "engine" in settings:
            await nothing_left(settings["engine"], agent.agent_id)
    await until(lambda: asyncio.sleep(0, not sessions.is_connected(agent.agent_id)), 60)


async def smoke(api: Api, image: str, *, is_untrusted: bool = False, **keys: object) -> Ended:
    text = json.dumps({"name": "Smoke", "image": image, "retry": 0, "run": "busybox cat /version"} | keys)
    return await run(api, text, **({"untrusted": True} if is_untrusted else {}))


async def version_in(api: Api, image: str, **keys: Any) -> str:
    ended = await smoke(api, image, **keys)
    assert ended.shown["state"] == "succeeded", ended.shown["reason"]
    return str(await ended.get("logs")).strip()


def digests_in(ended: Ended) -> list[str | None]:
    return [one["digest"] for task in ended.shown["tasks"] for attempt in task["attempts"] for one in attempt["images"]]


def warnings_in(ended: Ended) -> list[str]:
    return [note for note in ended.shown["notes"] if "may be outdated" in note]


async def test_pull_policy_decides_whether_a_moved_tag_is_used(
    api: Api, tag: MovingTag, tmp_path: Path, settings: dict[str, Any]
) -> None:
    first = tag.push("one")
    async with working(api, tmp_path, settings):
        assert "`pull: never`" in (await smoke(api, tag.name, pull="never")).tasks["main"]["reason"]
        assert tag.lookups == 0
        assert digests_in(await smoke(api, tag.name)) == [first]
        tag.registry.asked.clear()
        assert digests_in(await smoke(api, tag.name)) == [first]
        layers = {one["digest"] for one in json.loads(tag.registry.contents[tag.repository, first])["layers"]}
        assert tag.lookups and layers.isdisjoint(last for _, last in tag.registry.asked)

        second, lookups = tag.push("two"), tag.lookups
        assert [await version_in(api, tag.name, pull=pull) for pull in ("missing", "never")] == ["one", "one"]
        assert await version_in(api, f"{tag.name}@{first}") == "one"
        assert tag.lookups == lookups
        moved = await smoke(api, tag.name)
        assert (await moved.get("logs"), digests_in(moved), warnings_in(moved)) == ("two", [second], [])
        assert second in moved.tasks["main"]["attempts"][0]["steps"][0]["note"]
        assert await version_in(api, tag.name, pull="never") == "two"
    tag.push("three")
    async with working(api, tmp_path, settings | {"pull": "missing"}):
        assert (await version_in(api, tag.name), await version_in(api, tag.name, pull="always")) == ("two", "three")


async def test_the_next_task_notices_a_moved_tag_and_a_revoked_login(
    api: Api, tmp_path: Path, settings: dict[str, Any], engine: str, runtime: str
) -> None:
    def push(version: str) -> str:
        pusher = Pusher(open_address)
        layers = [a_layer_with_a_shell(1), Layer.of(entry("version", version.encode()))]
        rootfs = {"type": "layers", "diff_ids": [one.diff_id for one in layers]}
        described = {"os": "linux", "architecture": architecture(), "rootfs": rootfs, "author": address}
        config = pusher.blob("shop", json.dumps(described).encode(), CONFIG)
        blobs = [pusher.blob("shop", one.blob, LAYER) for one in layers]
        pusher.manifest("shop", "dev", config=config, layers=blobs)
        return str(config["digest"])

    async def issue(request: web.BaseRequest) -> web.Response:
        clients.append(request.headers["User-Agent"].partition("/")[0])
        return web.Response(status=401) if is_revoked else await service.answer(request)  # type: ignore[arg-type]

    async def clients_of_check() -> list[str]:
        clients.clear()
        await version_in(api, image)
        return clients

    clients: list[str] = []
    is_revoked = False
    service = TokenService(tmp_path, port := free_port())  # its tokens stay valid for an hour
    with a_registry(tmp_path) as open_address, a_registry(tmp_path, auth=service.auth) as address:
        image = f"{address}/shop:dev"
        image_ids = [push("one")]
        await put(api, f"registries/{address}", username=USER, password=PASSWORD)
        async with RawTestServer(issue, port=port), working(api, tmp_path, settings):
            assert await version_in(api, image) == "one"
            await until(clients_of_check, 60, is_there=lambda asking: asking == ["pistage"])
            image_ids.append(push("two"))
            assert await version_in(api, image) == "two"
            await until(clients_of_check, 60, is_there=lambda asking: asking == ["pistage"])
            is_revoked = True
            assert "(pull: always)" in (await smoke(api, image, pull="always")).tasks["main"]["reason"]
        if runtime == "docker":
            removal = ["docker", "-H", engine, "rmi", "--force", *image_ids]
            await asyncio.to_thread(subprocess.run, removal, check=True, capture_output=True)


@pytest.mark.by_day("oci", 429)
@pytest.mark.parametrize("status", [None, 429, 404])
async def test_the_local_copy_is_used_with_a_note_if_the_registry_fails(
    *,
    api: Api,
    tag: MovingTag,
    tmp_path: Path,
    settings: dict[str, Any],
    status: int | None,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    digest = tag.push("one")
    async with working(api, tmp_path, settings):
        await smoke(api, tag.name)
        tag.fail(status)
        if status is None:
            monkeypatch.setattr(tags, "_ANSWER_S", 0.5)
        first = await smoke(api, tag.name)
        lookups, second = tag.lookups, await smoke(api, tag.name)
        for ended in (first, second):
            assert (await ended.get("logs"), digests_in(ended), len(warnings_in(ended))) == ("one", [digest], 1)
        assert (tag.lookups > lookups) is (status == 404)  # a 404 concerns one image and is not an outage
        if status is not None:
            assert "(pull: always)" in (await smoke(api, tag.name, pull="always")).tasks["main"]["reason"]


@pytest.mark.by_day("docker")
async def test_a_deployment_waits_for_the_registry_and_fails_if_it_refuses(
    api: Api, tag: MovingTag, tmp_path: Path, settings: dict[str, Any]
) -> None:
    async def fail_twice(_: web.BaseRequest) -> web.Response | None:
        return web.Response(status=429) if tag.lookups <= lookups + 2 else None

    tag.push("one")
    async with working(api, tmp_path, settings):
        await smoke(api, tag.name)
        tag.fail(404)
        refused = await smoke(api, tag.name, deploys="production")
        assert "write `pull: missing`" in refused.tasks["main"]["reason"]
        assert await version_in(api, tag.name, deploys="production", pull="missing") == "one"
        tag.push("two")
        lookups = tag.lookups
        tag.registry.instead["latest"] = fail_twice
        assert await version_in(api, tag.name, deploys="production") == "two"


@pytest.mark.by_day("oci")
async def test_later_tasks_see_a_moved_tag_despite_a_slow_registry(
    api: Api, tag: MovingTag, tmp_path: Path, settings: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def delay(_: web.BaseRequest) -> None:
        await released.wait()

    released = asyncio.Event()
    tag.push("one")
    async with working(api, tmp_path, settings):
        await smoke(api, tag.name)
        tag.push("two")
        tag.registry.instead["latest"] = delay
        monkeypatch.setattr(tags, "_ANSWER_S", 0.0)
        first = await smoke(api, tag.name)
        released.set()
        assert (await first.get("logs"), len(warnings_in(first))) == ("one", 1)
        await until(lambda: version_in(api, tag.name), 50, is_there=lambda version: version == "two")


async def test_local_image_is_neither_looked_up_nor_replaced(
    *, api: Api, tag: MovingTag, tmp_path: Path, settings: dict[str, Any], runtime: str, engine: str
) -> None:
    def docker(*words: str) -> None:
        subprocess.run(["docker", "-H", engine, *words], check=True, capture_output=True)

    tag.push("theirs")
    if runtime == "docker":
        docker("tag", "busybox", tag.name)
    else:
        settings["image_archives"] = [write_archive(tmp_path / "a.tar", tag.name, [a_layer_with_a_shell(1)])]
    script = "busybox cat /version 2>&- || echo local"
    try:
        async with working(api, tmp_path, settings):
            ended = await smoke(api, tag.name, run=script)
            assert (await ended.get("logs"), digests_in(ended), tag.registry.asked) == ("local\n", [None], [])
            forced = await version_in(api, tag.name, run=script, pull="always")
            assert forced == ("theirs" if runtime == "docker" else "local")
            assert await version_in(api, tag.name, run=script) == "local"
    finally:
        if runtime == "docker":
            docker("rmi", tag.name)


@pytest.mark.by_day("oci")
async def test_matrix_jobs_share_a_digest_but_later_tasks_resolve_again(
    api: Api, tag: MovingTag, tmp_path: Path, settings: dict[str, Any]
) -> None:
    async def move(request: web.BaseRequest) -> None:
        tag.push(str(tag.lookups))

    tag.registry.instead["latest"] = move
    work = {"image": tag.name, "run": "cat /version"}
    tasks = {"test": work | {"matrix": {"n": [1, 2, 3]}, "max_parallel": 2}, "later": work | {"needs": "test"}}
    async with working(api, tmp_path, settings):
        ended = await run(api, json.dumps({"name": "Matrix", "tasks": tasks}))
    names = [name for name, one in ended.tasks.items() if one["attempts"]]
    seen = {
        name: (ended.tasks[name]["attempts"][0]["images"][0]["digest"], await ended.get(f"logs?task={name}"))
        for name in names
    }
    later = seen.pop("later")
    assert (ended.shown["state"], len(seen), len(set(seen.values()))) == ("succeeded", 3, 1)
    assert all(later[0] != digest and later[1] != version for digest, version in seen.values())


async def test_attempt_keeps_its_image_across_a_tag_move_and_restart(
    *,
    master: FakeMaster,
    start_agent: StartAgent,
    stop_agent: StopAgent,
    tag: MovingTag,
    settings: dict[str, Any],
    tmp_path: Path,
) -> None:
    tag.push("one")
    gate = tmp_path / "gate"
    gate.mkdir(mode=0o755)
    settings |= {"bind_paths": [str(gate)], "slots": 2}
    work = task(
        script("until [ -e /gate/open ]; do sleep 0.1; done"),
        script("cat /version", id="2", context="c2"),
        image=tag.name,
    )
    work = replace(
        work,
        contexts=tuple(
            replace(one, mounts=(Mount(kind="bind", source=str(gate), target="/gate"),)) for one in work.contexts
        ),
    )
    async with leaving_nothing(tmp_path / "agent"):
        agent = await start_agent(**settings)
        slow = await master.assign(work)
        await master.until(lambda: master.heard(StepStarted) or master.end_of(slow) is not None)
        tag.push("two")
        other = await master.run(task(script("cat /version"), image=tag.name))
        await stop_agent(agent)
        agent = await start_agent(**settings)
        (gate / "open").touch()
        assert (await master.finished(slow)).result.state is State.SUCCEEDED
        if "engine" in settings:
            await nothing_left(settings["engine"], agent.agent_id)
    assert (master.stdout(other.attempt_id), master.stdout(slow.attempt_id, "2")) == (b"two", b"one")


@pytest.mark.by_day("oci")
async def test_reuse_resolves_a_tag_with_the_step_credentials(
    api: Api, tmp_path: Path, settings: dict[str, Any], engine: str, runtime: str
) -> None:
    async def reused() -> Ended:
        step = {"name": "cat", "image": tag.name, "command": ["cat", "/version"], "authConfig": auth}
        return await run(
            api, json.dumps({"name": "Private", "pipelineTasks": [{"name": "main", "reuse": True, "steps": [step]}]})
        )

    auth = dict(zip(("username", "password"), b64decode(BASIC.split()[1]).decode().split(":"), strict=True))
    is_private = runtime == "oci"  # Docker sends a login only if `/v2/` asks for one
    async with a_moving_tag(engine, is_private=is_private) as tag, working(api, tmp_path, settings):
        tag.push("one")
        first, second = await reused(), await reused()
        assert (first.hits, len(second.hits), warnings_in(second)) == ([], 1, [])
        tag.push("two")
        assert await (await reused()).get("logs") == "two"
        tag.fail(429)
        limited = await reused()
        assert (len(limited.hits), len(warnings_in(limited))) == (1, 1)


@pytest.mark.by_day("docker")
async def test_reuse_resolves_a_private_tag_on_another_agent(
    api: Api, tmp_path: Path, settings: dict[str, Any], engine: str, runtime: str
) -> None:
    def push(version: str) -> str:
        """Push an index for two platforms, and return its digest."""
        pusher, layers = Pusher(open_address), [shell, Layer.of(entry("version", version.encode()))]
        rootfs = {"type": "layers", "diff_ids": [one.diff_id for one in layers]}
        blobs, entries = [pusher.blob("shop", one.blob, LAYER) for one in layers], []
        for name in ("arm64", "amd64"):
            platform = {"os": "linux", "architecture": name}
            config = pusher.blob("shop", json.dumps(platform | {"rootfs": rootfs}).encode(), CONFIG)
            entries.append(pusher.manifest("shop", name, config=config, layers=blobs) | {"platform": platform})
        return str(pusher.manifest("shop", "dev", INDEX, manifests=entries)["digest"])

    shell = a_layer_with_a_shell(1)
    with a_registry(tmp_path) as open_address, a_registry(tmp_path, auth=with_passwords(tmp_path)) as address:
        image, digests = f"{address}/shop:dev", [push("one")]
        await put(api, f"registries/{address}", username=USER, password=PASSWORD)
        async with working(api, tmp_path / "a", settings):
            assert [(await smoke(api, image, reuse=True)).hits for _ in range(2)] == [[], ["main"]]
            digests.append(push("two"))
            moved = await smoke(api, image, reuse=True)
            assert moved.miss() == f"the image {image} has changed since Smoke#1"
            assert (await moved.get("logs"), digests_in(moved)) == ("two", digests[1:])
            untrusted = await smoke(
                api, image, is_untrusted=True, **({"pull": "always"} if runtime == "docker" else {})
            )
            assert "not for runs that are marked untrusted" in untrusted.tasks["main"]["reason"]
        if runtime == "docker":
            removal = ["docker", "-H", engine, "rmi", image, f"{address}/shop@{digests[0]}"]
            await asyncio.to_thread(subprocess.run, removal, check=True, capture_output=True)
        async with working(api, tmp_path / "b", settings | {"images_dir": str(tmp_path / "empty")}):
            assert (await smoke(api, image, reuse=True)).hits == ["main"]
            push("three")
            assert await version_in(api, image, reuse=True) == "three"
        if runtime == "docker":
            await asyncio.to_thread(subprocess.run, removal[:5], check=True, capture_output=True)
