"""Tests that the daemonless `oci` runtime pulls and interprets container images exactly as Docker does.

Both pull from one fake registry, and the results are compared. Docker is written in Go, so Go's JSON parsing is the
reference.
"""

import asyncio
import bz2
import gzip
import json
import lzma
import random
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from pistage.agent.capacity import architecture
from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.common.registry.documents import digest_of
from pistage.agent.runtimes.oci.images.store import ImageStore
from pistage.agent.runtimes.oci.privileges import Privileges
from pistage.config.services import AgentConfig
from tests.support import nightly
from tests.support.image_archives import CONFIG, LAYER, MANIFEST
from tests.support.oci_images import FakeRegistry, entry, tar_of

pytestmark = [pytest.mark.root, pytest.mark.engine]

INDEX = "application/vnd.oci.image.index.v1+json"
HERE = architecture()
TAR = tar_of(entry("note", b"inserted\n"))


class Judges:
    """A fake registry with the two clients under comparison: Docker and the `oci` image store."""

    def __init__(self, registry: FakeRegistry, store: ImageStore, engine: str) -> None:
        self.registry, self.store, self.engine = registry, store, engine

    def put(self, kind: str, content: Any, tag: str = "") -> dict[str, Any]:
        blob = content if isinstance(content, bytes) else json.dumps(content).encode()

        async def answer(_: web.BaseRequest) -> web.Response:
            return web.Response(body=blob, content_type=kind, headers={"Docker-Content-Digest": digest_of(blob)})

        self.registry.instead |= dict.fromkeys((digest_of(blob), tag), answer)
        return {"mediaType": kind, "digest": digest_of(blob), "size": len(blob)}

    def image(
        self,
        config: str = '"config": {}',
        tar: bytes = TAR,
        pack: Callable[[bytes], bytes] = gzip.compress,
        arch: str = HERE,
        respell: Callable[[str], str] = str,
    ) -> dict[str, Any]:
        rootfs = json.dumps({"type": "layers", "diff_ids": [digest_of(tar)]})
        about = respell(f'{{"architecture": "{arch}", "os": "linux", "rootfs": {rootfs}, {config}}}')
        manifest = {"schemaVersion": 2, "mediaType": MANIFEST, "layers": [self.put(LAYER, pack(tar))]}
        manifest["config"] = self.put(CONFIG, about.encode(errors="surrogateescape"))
        return self.put(MANIFEST, respell(json.dumps(manifest)).encode(), "latest")

    async def docker(self, *words: str) -> bytes | None:
        pipe = asyncio.subprocess.PIPE
        process = await asyncio.create_subprocess_exec("docker", "-H", self.engine, *words, stdout=pipe, stderr=pipe)
        printed, _ = await process.communicate()
        return None if process.returncode else printed

    async def agreed(self, name: str = "") -> dict[str, Any] | None:
        """Assert that both clients read the image alike, and return its settings, or None if both reject it."""
        name, theirs, ours, why = name or f"{self.registry.address}/case", None, None, ""
        if await self.docker("pull", name) is not None:
            (known,) = json.loads(await self.docker("image", "inspect", name) or b"")
            await self.docker("rmi", name)
            said = known["Config"] or {}
            env = dict(one.split("=", 1) for one in said.get("Env") or () if "=" in one)
            words = [tuple(said.get(key) or ()) for key in ("Entrypoint", "Cmd")]
            theirs = {"id": known["Id"], "user": said.get("User", ""), "env": env, "words": words}
            theirs["volumes"] = sorted(said.get("Volumes") or ())
        try:
            image = await self.store.ensure("test", name, None)
            read = image.configuration
            ours = {"id": image.id, "user": read.user, "env": read.env, "words": [read.entrypoint, read.command]}
            ours["volumes"] = sorted(read.volumes)
            assert (image.directory / image.layers[0] / "note").read_bytes() == b"inserted\n"
        except ExecutionError as error:
            why = error.reason
        assert ours == theirs, why
        return ours


@pytest.fixture
async def judges(engine: str, tmp_path: Path) -> AsyncIterator[Judges]:
    store = ImageStore(AgentConfig(data_dir=tmp_path), Privileges())
    await store.open()
    async with FakeRegistry.serving() as registry:
        yield Judges(registry, store, engine)
    await store.close()


@pytest.mark.parametrize(
    ("config", "user"),
    [
        ('"config": {"user": "7", "env": ["A=b", null], "CMD": "a b", "entrypoint": ""}', "7"),
        ('"Config": {"User": "7", "uSER": "8", "user": null, "Cmd": ["a"], "cmd": null}', "8"),
        ('"config": {"User": "7", "Volumes": {"/a": {}}}, "CONFIG": {"volumes": {"/b": null}}', "7"),
        ('"config": {"User": "7"}, "config": null', ""),
        ('"config": {"U\\u017fer": "7", "Healthcheck": {"Retries": null}}, "con\\ufb01g": {"User": "8"}', "7"),
        ('"config": {"User": "7", "Env": ["A=\\ud800", "B=\udcff"], "Labels": {"a": "\udcfe"}}', "7"),
        ('"config": {"User": "7", "Healthcheck": {"Test": ["NONE"], "Interval": -1}}', "7"),
        ('"config": {"Env": "A=b"}', None),
        ('"config": {"user": 7}', None),
        ('"config": {"Cmd": {}}', None),
    ],
)
async def test_image_configuration_is_parsed_as_go_parses_it(judges: Judges, config: str, user: str | None) -> None:
    judges.image(config)
    assert (await judges.agreed() or {}).get("user") == user


@pytest.mark.parametrize("seed", range(nightly.seeds(3, 60)))
async def test_key_case_and_duplicate_keys_are_handled_as_in_docker(judges: Judges, seed: int) -> None:
    rng = random.Random(seed)
    values = {
        "User": ["7", "8"],
        "Cmd": ["a", ["b"], []],
        "Env": [["A=1"], ["B=2"]],
        "Volumes": [{"/a": {}}, {"/b": {}}],
    }

    def pair(key: str, value: str) -> str:
        return f'"{"".join(rng.choice((one.lower(), one.upper())) for one in key)}": {value}'

    def config() -> str:
        pairs = (pair(key, json.dumps(rng.choice([None, *values[key]]))) for key in rng.choices(list(values), k=6))
        return pair("config", "null" if rng.random() < 0.2 else f"{{{', '.join(pairs)}}}")

    judges.image(", ".join(config() for _ in range(3)))
    assert await judges.agreed()


@pytest.mark.parametrize(
    ("usual", "written"),
    [
        ("rootfs", "rootfS"),
        ('layers": ', 'Layers": '),
        ("digest", "Digest"),
        ("size", "length"),
        (CONFIG, ""),
        ('size"', 'size": -1, "length"'),
    ],
)
async def test_manifest_is_parsed_as_go_parses_it(judges: Judges, usual: str, written: str) -> None:
    judges.image(respell=lambda text: text.replace(usual, written))
    assert await judges.agreed()


@pytest.mark.parametrize(("written", "user"), [("app:", "app"), (":77", "0:77"), (":", ""), ("0120", "120")])
async def test_image_user_is_normalized(judges: Judges, written: str, user: str) -> None:
    judges.image(f'"config": {{"User": "{written}"}}')
    assert (await judges.store.ensure("test", f"{judges.registry.address}/case", None)).configuration.user == user


@pytest.mark.amd64
async def test_oldest_cpu_variant_is_chosen_if_the_image_has_only_newer_ones(judges: Judges) -> None:
    platforms = {one: {"architecture": "amd64", "variant": f"v{one}"} for one in "423"}
    entries = [judges.image(f'"config": {{"User": "{at}"}}') | {"platform": one} for at, one in platforms.items()]
    judges.put(INDEX, {"manifests": entries}, "latest")
    assert (await judges.store.ensure("test", f"{judges.registry.address}/case", None)).configuration.user == "2"


@pytest.mark.parametrize("habit", ["gzip", "203", "space", "long"])
async def test_an_image_is_pulled_through_proxies_and_object_stores(judges: Judges, habit: str) -> None:
    async def front(request: web.BaseRequest) -> web.StreamResponse:
        if "/blobs/" in request.path and not request.query:
            path = request.path.replace("case", "a case" if habit == "space" else "case")
            return web.Response(status=307, headers={"Location": f"{path}?s={'a' * (9000 if habit == 'long' else 9)}"})
        answer = await judges.registry.answer(request)
        if habit == "gzip" and "/manifests/" in request.path:
            answer.enable_compression(web.ContentCoding.gzip)
        answer.set_status(203 if (habit, answer.status) == ("203", 200) else answer.status)
        return answer

    judges.image()
    await (server := RawTestServer(front)).start_server(max_line_size=10_000, max_field_size=10_000)
    async with server:
        assert await judges.agreed(f"127.0.0.1:{server.port}/case")


@pytest.mark.amd64
@pytest.mark.parametrize(
    ("platforms", "user"),
    [
        ([None, {"architecture": "amd64", "os": "linux", "variant": None}], "1"),
        ([{}, {"Architecture": "X86_64", "OS": "linux"}], "1"),  # an `os` value of "Linux" crashes Docker 20.10
        ([{"architecture": "386", "os": "linux"}, {"architecture": "amd64", "os": "linux"}], "1"),
        ([{"architecture": "amd64", "os": "windows"}, {"architecture": "x86-64", "os": "linux"}], "1"),
        ([{"architecture": "arm64", "os": "linux"}, {"architecture": "unknown", "os": "unknown"}], None),
    ],
)
async def test_index_entry_is_chosen_as_in_docker(judges: Judges, platforms: list[Any], user: str | None) -> None:
    entries = [judges.image(f'"config": {{"User": "{at}"}}') | {"platform": one} for at, one in enumerate(platforms)]
    judges.put(INDEX, {"schemaVersion": 2, "mediaType": INDEX, "manifests": entries}, "latest")
    assert (await judges.agreed() or {}).get("user") == user


@pytest.mark.parametrize(
    ("length", "pack", "is_taken"),
    [
        *((length, gzip.compress, True) for length in (521, 600, 1024, 1536)),
        (520, gzip.compress, False),
        (521, bytes, True),
        (None, bz2.compress, True),
        (None, lzma.compress, True),
    ],
)
async def test_layers_are_accepted_or_rejected_as_in_docker(
    judges: Judges, length: int | None, pack: Any, is_taken: bool
) -> None:
    judges.image(tar=TAR[:length], pack=pack)
    assert bool(await judges.agreed()) == is_taken


@pytest.mark.parametrize(
    ("headers", "elsewhere"),
    [
        (["Negotiate", 'Bearer realm="{}",service="a"'], 401),
        (['Digest realm="a, Bearer realm=b"', 'bearer REALM="{}", service="\\a"'], 401),
        (['Bearer realm="{}",service=a'], 404),
    ],
)
@pytest.mark.parametrize("is_redirected", [False, True])
async def test_public_image_is_pulled_with_unusual_auth_challenges(
    judges: Judges, headers: list[str], elsewhere: int, is_redirected: bool
) -> None:
    async def gate(request: web.BaseRequest) -> web.StreamResponse:
        if request.path == "/token":
            is_right = request.query["service"] == "a" and "repository:case:pull" in request.query.getall("scope")
            return web.json_response({"Token": "free" if is_right else "other", "access_token": None})
        if request.headers.get("Authorization") == "Bearer free":
            return await judges.registry.answer(request)
        challenges = [("WWW-Authenticate", one.format(real.make_url("/token"))) for one in headers]
        return web.Response(status=401 if request.path == "/v2/" else elsewhere, headers=challenges)

    async def redirect(request: web.BaseRequest) -> web.StreamResponse:
        return web.Response(status=307, headers={"Location": str(real.make_url(request.path))})

    judges.image()
    async with RawTestServer(gate) as real, RawTestServer(redirect) as front:
        assert await judges.agreed(f"127.0.0.1:{(front if is_redirected else real).port}/case")
