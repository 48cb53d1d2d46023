"""Builds small file bundles and stores them through the agent routes."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping
from io import BytesIO
from typing import Any

from pistage import wire
from pistage.core import commands as c
from pistage.wire.bundles import (
    BLOCK_BYTES_MAX,
    BundleEntry,
    BundleRoot,
    FileKind,
    block_of,
    pack_entries,
    pack_outer_links,
)
from tests.support.master.fakes import Api, an_agent


def entries_of(files: Mapping[str, bytes | str | None]) -> list[BundleEntry]:
    """Build bundle entries: bytes become a file, a string a symlink to that target, and None a directory."""
    made = []
    for path, what in files.items():
        match what:
            case None:
                made.append(BundleEntry(path=path, kind=FileKind.DIRECTORY, mode=0o755))
            case str():
                made.append(BundleEntry(path=path, kind=FileKind.LINK, mode=0o777, target=what))
            case _:
                made.append(BundleEntry(path=path, size=len(what), mtime_ns=10**18))
    return made


def contents_of(files: Mapping[str, bytes | str | None], block_bytes: int) -> Iterator[bytes]:
    stream = BytesIO(b"".join(what for what in files.values() if isinstance(what, bytes)))
    return iter(lambda: stream.read(block_bytes), b"")


async def put(api: Api, data: bytes) -> None:
    url = f"{api.url}/agent/v1/blocks/{block_of(data).name}"
    async with api.session.put(url, data=BytesIO(data)) as answer:
        assert answer.status == 204, await answer.text()


async def store_bundle(
    api: Api,
    files: Mapping[str, bytes | str | None],
    block_bytes: int = BLOCK_BYTES_MAX,
    outer_links: Mapping[str, str] | None = None,
) -> tuple[str, BundleRoot]:
    """Store the files, and return the name and root of their bundle."""
    contents, entries = list(contents_of(files, block_bytes)), list(pack_entries(entries_of(files)))
    root = BundleRoot(
        contents=tuple(map(block_of, contents)),
        entries=tuple(map(block_of, entries)),
        outer_links=pack_outer_links(entries_of(outer_links or {})),
        files=len(files),
        size=sum(map(len, contents)),
    )
    for data in itertools.chain(contents, entries, [root.pack()]):
        await put(api, data)
    return block_of(root.pack()).name, root


async def a_run_with(
    api: Api,
    artifacts: Mapping[str, tuple[str, BundleRoot]],
    caches: Mapping[str, tuple[str, BundleRoot]] | None = None,
) -> str:
    """Complete a run that stores these bundles as artifacts, by name."""
    async with an_agent(api) as (agent, _):
        run = await api.submit()
        assign = await agent.receive(wire.Assign)
        await agent.accept(assign)
        key: dict[str, Any] = {"at": wire.now_ms(), "attempt_id": assign.attempt_id, "fence": assign.fence}
        for name, (bundle, root) in artifacts.items():
            await agent.report(c.ArtifactStored(**key, name=name, bundle=bundle, files=root.files, size=root.size))
        for name, (bundle, root) in (caches or {}).items():
            await agent.report(
                c.CacheStored(**key, key=name, files_hash="", bundle=bundle, files=root.files, size=root.size)
            )
        await agent.finish(assign)
        return str(run["id"])
