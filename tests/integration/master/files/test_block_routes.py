"""Tests of the API with which agents upload and download artifacts and caches, on a real master.

Files are transferred as content-addressed blocks. The tests also cover finding missing blocks and caches, and artifact
quotas.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from io import BytesIO
from pathlib import Path
from typing import Any

import pytest

from pistage import wire
from pistage.core import commands as c
from pistage.core.commands import versions
from pistage.master.backup.copies import read_verified_block
from pistage.wire.block_compression import compress_block
from pistage.wire.bundles import BLOCK_BYTES_MAX, block_of
from pistage.wire.stored_files import CacheRequest, FoundCache, UploadRequest, pack_fields, unpack_fields
from tests.support.master.fakes import Api, FakeAgent, a_master, an_agent

DATA = b"some content" * 100
NAME = block_of(DATA).name


async def ask(api: Api, method: str, path: str, body: bytes = b"") -> tuple[int, bytes]:
    async with api.session.request(method, f"{api.url}/agent/v1/{path}", data=BytesIO(body)) as response:
        return response.status, await response.read()


@asynccontextmanager
async def a_running_attempt(api: Api, text: str = "name: Hello\nimage: busybox\nrun: echo\n") -> AsyncIterator[Any]:
    async with an_agent(api) as (agent, _):
        await api.submit(text)
        assign = await agent.receive(wire.Assign)
        await agent.accept(assign)
        yield agent, assign


async def test_stored_block_is_returned_unchanged(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        assert (await ask(api, "GET", f"blocks/{NAME}"))[0] == 404
        assert (await ask(api, "PUT", f"blocks/{NAME}", DATA))[0] == 204
        assert await ask(api, "GET", f"blocks/{NAME}") == (200, DATA)
    async with a_master(tmp_path) as api:
        assert await ask(api, "GET", f"blocks/{NAME}") == (200, DATA)


async def test_only_blocks_that_no_master_has_are_missing(tmp_path: Path) -> None:
    other = block_of(b"other").digest
    async with a_master(tmp_path) as api:
        await ask(api, "PUT", f"blocks/{NAME}", DATA)
        wanted = wire.pack_value([other, block_of(DATA).digest, other])
        status, missing = await ask(api, "POST", "blocks/missing", wanted)
        assert (status, wire.unpack_value(missing)) == (200, [other])


@pytest.mark.parametrize(
    ("name", "data", "status"),
    [(NAME, b"other", 422), ("x", DATA, 400), (NAME.upper(), DATA, 400), (NAME, bytes(BLOCK_BYTES_MAX + 1), 413)],
)
async def test_invalid_block_upload_is_rejected(tmp_path: Path, name: str, data: bytes, status: int) -> None:
    async with a_master(tmp_path) as api:
        assert (await ask(api, "PUT", f"blocks/{name}", data))[0] == status
        assert not [path for path in (tmp_path / "files").rglob("*") if path.is_file()]


async def test_upload_to_a_full_disk_returns_507(tmp_path: Path) -> None:
    async with a_master(tmp_path, disk_free_min=1 << 60) as api:
        status, said = await ask(api, "PUT", f"blocks/{NAME}", DATA)
        assert status == 507, said
        assert not [path for path in (tmp_path / "files").rglob("*") if path.is_file()]


async def test_artifacts_beyond_the_quota_of_a_run_are_refused(tmp_path: Path) -> None:
    async with a_master(tmp_path, run_artifacts_max=1000) as api, a_running_attempt(api) as (agent, assign):
        key = {"attempt_id": assign.attempt_id, "fence": assign.fence}

        async def may_store(name: str, size: int) -> int:
            upload = UploadRequest(**key, size=size, files=1, artifact=name)
            return (await ask(api, "POST", "uploads", pack_fields(upload)))[0]

        assert await may_store("a", 600) == 204
        assert await may_store("b", 401) == 413  # the first upload is still in progress
        stored = c.ArtifactStored(**key, at=wire.now_ms(), name="a", bundle=NAME, files=1, size=600)
        await agent.report(stored)
        assert await may_store("b", 400) == 204
        assert await may_store("b", 401) == 413
        assert await may_store("a", 600) == 204  # replaces the first


async def test_concurrent_uploads_share_the_quota_of_their_run(tmp_path: Path) -> None:
    async with a_master(tmp_path, run_artifacts_max=1000) as api, a_running_attempt(api) as (_, assign):
        key = {"attempt_id": assign.attempt_id, "fence": assign.fence}
        uploads = [UploadRequest(**key, size=600, files=1, artifact=name) for name in "abcdefgh"]
        first = UploadRequest(**key, size=100, files=1, artifact="first")
        assert (await ask(api, "POST", "uploads", pack_fields(first)))[0] == 204
        answers = await asyncio.gather(*(ask(api, "POST", "uploads", pack_fields(upload)) for upload in uploads))
        assert sorted(status for status, _ in answers) == [204] + 7 * [413]


async def store_cache(agent: FakeAgent, assign: wire.Assign, key: str, files_hash: str, bundle: str) -> None:
    event = c.CacheStored(
        at=wire.now_ms(),
        attempt_id=assign.attempt_id,
        fence=assign.fence,
        key=key,
        files_hash=files_hash,
        bundle=bundle,
        files=1,
        size=1,
    )
    await agent.report(event)


async def test_cache_lookup_falls_back_to_the_newest_entry_of_its_key(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, a_running_attempt(api) as (agent, assign):

        async def find(key: str, files_hash: str) -> FoundCache | int:
            wanted = CacheRequest(attempt_id=assign.attempt_id, fence=assign.fence, key=key, files_hash=files_hash)
            status, found = await ask(api, "POST", "caches/find", pack_fields(wanted))
            return unpack_fields(FoundCache, found) if status == 200 else status

        assert await find("pip", "1") == 404
        await store_cache(agent, assign, "pip", "1", "a")
        await store_cache(agent, assign, "pip", "0", "b")
        await store_cache(agent, assign, "npm", "3", "c")
        assert await find("pip", "1") == FoundCache(bundle="a", is_exact=True)
        assert await find("pip", "3") == FoundCache(bundle="b", is_exact=False)
        await agent.finish(assign)
        assert await find("pip", "1") == 412


@pytest.mark.parametrize("version", [versions.COMPRESSED_BLOCKS_SINCE - 1, versions.NEWEST])
async def test_compressed_block_reaches_only_readers_that_know_the_form(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, version: int
) -> None:
    monkeypatch.setattr(versions, "NEWEST", version)
    compressed = compress_block(DATA)
    stored = compressed if version >= versions.COMPRESSED_BLOCKS_SINCE else DATA
    async with a_master(tmp_path) as api:
        await api.submit()  # by now the cluster has its version
        assert (await ask(api, "PUT", f"blocks/{NAME}", compress_block(DATA + b"!")))[0] == 422
        assert (await ask(api, "PUT", f"blocks/{NAME}", compressed))[0] == 204
        assert await ask(api, "GET", f"blocks/{NAME}") == (200, DATA)
        assert await ask(api, "GET", f"blocks/{NAME}?compressed=1") == (200, stored)
    assert (tmp_path / "files" / NAME[:2] / NAME).read_bytes() == stored
    assert read_verified_block(tmp_path, bytes.fromhex(NAME)) == DATA
