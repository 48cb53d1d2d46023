"""End-to-end test that artifacts survive masters that are killed, wiped or damaged during uploads and downloads."""

import asyncio
import os
import shutil
from pathlib import Path
from typing import Any

from pistage.client import Client
from pistage.master.files.placement import COPIES, placement_of
from pistage.wire.bundles import BundleRoot
from tests.support.e2e.masters import Asking, Masters, a_group
from tests.support.e2e.processes import TOKEN, until
from tests.support.master.fakes import Api
from tests.support.master.files.bundles import a_run_with, store_bundle

SIZE = 64_000_000


def blocks_of(bundle: str, root: BundleRoot) -> set[str]:
    return {bundle, *(block.name for block in (*root.contents, *root.entries))}


def held(masters: Masters, name: str) -> set[str]:
    return {path.name for path in (masters.data(name) / "files").glob("??/*")}


async def places(masters: Masters, ask: Asking, blocks: set[str]) -> dict[str, set[str]]:
    """Return the blocks that each master should store."""
    ids: dict[str, str] = {}
    for name in masters.running:
        cluster = await ask.cluster(name)
        assert cluster is not None
        ids[cluster["node"]] = name
    kept: dict[str, set[str]] = {name: set() for name in masters.running}
    for block in blocks:
        for node_id in placement_of(bytes.fromhex(block), ids)[:COPIES]:
            kept[ids[node_id]].add(block)
    return kept


async def test_files_outlive_masters_that_are_killed_wiped_and_damaged(tmp_path: Path) -> None:
    files = {"large": os.urandom(SIZE), **{f"small/{number}": b"%d" % number for number in range(500)}}
    async with a_group(tmp_path) as (masters, ask):
        leader = await ask.leader()
        killed, other = sorted(masters.running.keys() - {leader})
        api = Api(ask.session, masters.urls[leader])

        async def kill_one() -> None:
            await until(lambda: held(masters, killed))
            masters.kill(killed)

        async with asyncio.TaskGroup() as group:
            group.create_task(kill_one())
            bundle, root = await store_bundle(api, files, block_bytes=1_000_000)
        assert killed not in masters.running
        run = await a_run_with(api, {"model": (bundle, root)})
        blocks = blocks_of(bundle, root)
        assert blocks - held(masters, killed) <= held(masters, leader) & held(masters, other)

        shutil.rmtree(masters.data(killed) / "files")
        masters.serve(killed)
        await ask.settled(3)
        expected = (await places(masters, ask, blocks))[killed]
        await until(lambda: expected <= held(masters, killed))
        damaged = sorted(held(masters, other) & expected)[0]
        (masters.data(other) / "files" / damaged[:2] / damaged).write_bytes(b"damaged")

        out = tmp_path / "out"

        async def kill_the_one_that_answers(client: Client) -> None:
            await until(lambda: any(path.stat().st_size for path in out.glob(".*.part")))
            masters.kill(next(name for name, url in masters.urls.items() if url == client.server))

        async with Client([masters.urls[leader], masters.urls[other]], TOKEN) as client, asyncio.TaskGroup() as group:
            group.create_task(kill_the_one_that_answers(client))
            saved: Any = await client.save_artifact(run, "main", "model", out)
        assert (saved.files, saved.size) == (501, root.size)
        assert {str(path.relative_to(out)): path.read_bytes() for path in out.rglob("*") if path.is_file()} == files
        assert leader not in masters.running
