"""Tests of how artifact and cache data is replicated between masters, over a fake network.

The data is stored as content-addressed blocks. Each block has two copies despite failures, and a damaged copy is
repaired from the other.
"""

import errno
import os
from hashlib import sha256
from pathlib import Path
from typing import Any

import pytest

from pistage.errors import Code, PistageError
from pistage.master.files.block_files import BlockFiles
from pistage.master.files.placement import COPIES, placement_of
from pistage.wire.bundles import block_of
from tests.support.master.files.stores import a_store_group, some_blocks

BLOCKS = some_blocks(30)


def test_a_new_member_takes_only_its_own_share_of_the_blocks() -> None:
    digests = [block_of(str(number).encode()).digest for number in range(3000)]
    before = {digest: set(placement_of(digest, ("a", "b", "c"))[:COPIES]) for digest in digests}
    after = {digest: set(placement_of(digest, ("a", "b", "c", "d"))[:COPIES]) for digest in digests}
    assert all(after[digest] - before[digest] <= {"d"} for digest in digests)
    shares = [sum(name in masters for masters in after.values()) for name in "abcd"]
    assert all(abs(share - 1500) < 150 for share in shares)


async def test_a_block_is_on_two_masters_once_it_is_stored(tmp_path: Path) -> None:
    with a_store_group(tmp_path) as group:
        for block, data in BLOCKS.items():
            await group["m1"].put(block.digest, data)
            assert len(group.holders(block)) == COPIES
        for name in ("m1", "m2", "m3"):
            assert await group[name].missing([block.digest for block in BLOCKS]) == []
            assert [await group[name].get(block.digest) for block in BLOCKS] == list(BLOCKS.values())


async def test_copy_goes_to_the_next_master_if_one_is_unreachable_or_full(tmp_path: Path) -> None:
    with a_store_group(tmp_path) as group:
        for away, full in (({"m2"}, set[str]()), (set[str](), {"m3"})):
            group.network.away, group.full = away, full
            for block, data in some_blocks(10).items():
                group.file_of("m1", block).unlink(missing_ok=True)
                await group["m1"].put(block.digest, data)
                assert len(group.holders(block) - away) == COPIES


async def test_upload_waits_for_an_unreachable_master_only_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pistage.master.files.store._AWAY_S", 3600.0)
    with a_store_group(tmp_path) as group:
        group.network.away = {"m2"}
        for block, data in BLOCKS.items():
            assert await group["m1"].missing([block.digest]) == [block.digest]
            await group["m1"].put(block.digest, data)
            assert await group["m1"].missing([block.digest]) == []
        assert group.network.unanswered == 1


async def test_upload_fails_if_too_few_masters_can_store_the_block(tmp_path: Path) -> None:
    [(block, data)] = some_blocks(1).items()
    with a_store_group(tmp_path) as group:
        group.network.away = {"m2", "m3"}
        with pytest.raises(PistageError) as refusal:
            await group["m1"].put(block.digest, data)
        assert refusal.value.code is Code.UNAVAILABLE
        group.network.away, group.full = set(), {"m1", "m2", "m3"}
        with pytest.raises(PistageError) as refusal:
            await group["m2"].put(block_of(b"x").digest, b"x")
        assert refusal.value.code is Code.STORAGE
        assert group.holders(block_of(b"x")) == set()


async def test_full_disk_leaves_no_partial_block(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def is_full(fd: int) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    [(block, data)] = some_blocks(1).items()
    with a_store_group(tmp_path, 1) as group:
        monkeypatch.setattr(os, "fsync", is_full)
        with pytest.raises(PistageError) as refusal:
            await group["m1"].put(block.digest, data)
        assert refusal.value.code is Code.STORAGE
        assert [path for path in tmp_path.rglob("*") if path.is_file()] == []


async def test_damaged_or_lost_block_is_repaired_from_its_copy(tmp_path: Path) -> None:
    with a_store_group(tmp_path) as group:
        for number, (block, data) in enumerate(BLOCKS.items()):
            await group["m1"].put(block.digest, data)
            holder, other = sorted(group.holders(block))
            if number % 2:
                group.file_of(holder, block).write_bytes(b"damaged")
            else:
                group.file_of(holder, block).unlink()
            assert await group[holder].get(block.digest) == data
            assert group.file_of(holder, block).read_bytes() == data
            assert group.holders(block) == {holder, other}


def test_concurrent_reader_does_not_remove_a_repaired_block(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    [(block, data)] = some_blocks(1).items()
    files = BlockFiles(tmp_path, lambda: None)
    files.open()
    files.write(block.digest, data)
    (tmp_path / block.name[:2] / block.name).write_bytes(b"damaged")
    seen = []

    def hashed(content: bytes) -> Any:
        seen.append(content)
        if seen == [b"damaged"] * 2:  # the reader has confirmed the damage, but has not removed the file yet
            files.write(block.digest, data)
        return sha256(content)

    monkeypatch.setattr("pistage.wire.block_compression.sha256", hashed)
    assert files.read(block.digest) == data
    assert files.present([block.digest]) == [block.digest]


async def test_damaged_response_falls_back_to_the_next_master(tmp_path: Path) -> None:
    [(block, data)] = some_blocks(1).items()
    with a_store_group(tmp_path) as group:
        await group["m1"].put(block.digest, data)
        holders = group.holders(block)
        [reader] = {"m1", "m2", "m3"} - holders
        group.network.damaging = {placement_of(block.digest, sorted(holders))[0]}
        assert await group[reader].get(block.digest) == data
        group.network.damaging = holders
        with pytest.raises(PistageError, match="damaged"):
            await group[reader].get(block.digest)


async def test_block_on_unreachable_masters_is_reported_as_unavailable_not_lost(tmp_path: Path) -> None:
    [(block, data)] = some_blocks(1).items()
    with a_store_group(tmp_path) as group:
        with pytest.raises(PistageError) as refusal:
            await group["m1"].get(block.digest)
        assert refusal.value.code is Code.NOT_FOUND
        await group["m1"].put(block.digest, data)
        group.network.away = group.holders(block)
        [reader] = {"m1", "m2", "m3"} - group.network.away
        with pytest.raises(PistageError) as refusal:
            await group[reader].get(block.digest)
        assert refusal.value.code is Code.UNAVAILABLE
