"""Tests of the requests that write files through the supervisor."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from pistage.agent.runtimes.supervisor import file_writes
from pistage.wire.bundles import BundleEntry, FileKind


async def test_supervisor_is_pinged_while_a_download_stalls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(file_writes, "_PING_S", 0.001)
    pinged, batches = asyncio.Event(), []

    async def carry_out(batch: bytes) -> None:
        batches.append(batch)
        pinged.set()

    async def contents() -> AsyncIterator[bytes]:
        await pinged.wait()
        yield b"text"

    file = BundleEntry(path="file", kind=FileKind.FILE, mode=0o644, size=4)
    await file_writes.write_files(carry_out, [file], contents(), top="/top", before=b"")
    assert batches[0] == b""
    assert b"".join(batches).count(b"A\0\0\0\4text") == 1
