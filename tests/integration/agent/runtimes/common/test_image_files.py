"""Tests that the agent's cache of image blobs never delivers a damaged file completely."""

import asyncio
from pathlib import Path
from random import Random

import pytest

from pistage.agent.runtimes.common.registry.documents import RegistryError
from pistage.agent.runtimes.common.registry.image_files import ImageFiles, ScopedBlobs
from pistage.config.services import AgentConfig
from pistage.core.limits import MIB

pytestmark = pytest.mark.real_clock("compares file times with the clock")

CONTENT = Random(1).randbytes(2 * MIB + 5)


def scope_in(path: Path) -> ScopedBlobs:
    return ImageFiles(AgentConfig(data_dir=path), lambda: pytest.fail("no platform is needed")).scope("shop")


async def damaged(path: Path, size: int) -> tuple[ScopedBlobs, str, Path]:
    """Store a blob, and replace its file with `size` zeros. Return the scope, the digest and the file."""
    digest = await (blobs := scope_in(path)).put(CONTENT)
    [file] = (path / "image_files").iterdir()
    file.write_bytes(bytes(size))
    return blobs, digest, file


@pytest.mark.parametrize("size", [0, 1, MIB, MIB + 1, len(CONTENT)])
async def test_an_intact_blob_is_delivered_unchanged(tmp_path: Path, size: int) -> None:
    digest = await (blobs := scope_in(tmp_path)).put(CONTENT[:size])
    assert blobs.size_of(digest) == size
    assert b"".join([chunk async for chunk in blobs.chunks(digest)]) == CONTENT[:size]


@pytest.mark.parametrize("size", [1, MIB, MIB + 1, len(CONTENT), 3 * MIB])
async def test_the_end_of_a_damaged_blob_is_withheld(tmp_path: Path, size: int) -> None:
    blobs, digest, file = await damaged(tmp_path, size)
    received = bytearray()

    async def write(chunk: bytes) -> None:
        received.extend(chunk)

    with pytest.raises(RegistryError, match="was damaged"):
        await blobs.copy(digest, write)
    assert len(received) < size
    assert not file.exists()


async def test_an_emptied_blob_is_missing(tmp_path: Path) -> None:
    blobs, digest, file = await damaged(tmp_path, 0)
    assert blobs.size_of(digest) is None
    assert not file.exists()


async def test_a_damaged_blob_is_removed_if_its_receiver_leaves(tmp_path: Path) -> None:
    blobs, digest, file = await damaged(tmp_path, 3 * MIB)

    async def leave(_: bytes) -> None:
        raise EOFError

    with pytest.raises(RegistryError, match="was damaged"):
        await blobs.copy(digest, leave)
    assert not file.exists()


async def test_a_handler_that_is_cancelled_after_a_complete_response_leaves_no_damaged_blob(tmp_path: Path) -> None:
    blobs, digest, file = await damaged(tmp_path, 2 * MIB)
    received = bytearray()

    async def write(chunk: bytes) -> None:
        received.extend(chunk)
        if len(received) == 2 * MIB:  # a client disconnects once it has the announced length
            raise asyncio.CancelledError

    with pytest.raises((RegistryError, asyncio.CancelledError)):
        await blobs.copy(digest, write)
    assert not file.exists()
