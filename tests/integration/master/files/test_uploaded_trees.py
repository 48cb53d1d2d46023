"""Uploads of working trees: ownership of blocks, limits, and the removal of what is never submitted."""

import asyncio
import os
from pathlib import Path

import pytest

from pistage.core import commands as c
from pistage.core.quotas import Quota
from pistage.errors import Code, PistageError
from pistage.wire.block_compression import compress_block
from pistage.wire.bundles import FileBlock, block_of
from tests.support.master.audit import rows_of
from tests.support.master.fakes import Api, a_master
from tests.support.master.files.bundles import put
from tests.support.master.files.trees import (
    SmallTree,
    missing_blocks,
    put_block,
    small_bundle,
    small_tree,
    upload_blocks,
)
from tests.support.master.users import a_project, a_user, propose

SECRET, UNKNOWN = b"password=1234\n", b"password=9999\n"


async def refusal_of(api: Api, tree: SmallTree, user: str = "cluster", project: str = "default") -> PistageError:
    with pytest.raises(PistageError) as raised:
        await api.master.context.files.trees.refuse_unless_own(project, user, tree.bundle)
    return raised.value


async def test_an_uploaded_tree_is_accepted_and_no_block_is_audited(tmp_path: Path) -> None:
    tree = small_tree({"a.txt": b"a" * 1000, "b.txt": b"b"})
    blocks = [block_of(data) for data in tree.blocks]
    async with a_master(tmp_path) as api:
        assert await missing_blocks(api, blocks) == [block.name for block in blocks]
        for data in tree.blocks:
            path = f"/api/v1/trees/blocks/{block_of(data).name}"
            assert (await api.call("PUT", path, data=compress_block(data)))[0] == 204
        assert await missing_blocks(api, blocks) == []
        accepted = await api.master.context.files.trees.refuse_unless_own("default", "cluster", tree.bundle)
        assert accepted == (4, sum(map(len, tree.parts)))
        assert [row for row in await rows_of(api) if row["action"].startswith("trees")] == []


async def test_a_digest_reveals_nothing_about_the_blocks_of_others(tmp_path: Path) -> None:
    cached = b"a cache of an agent"
    async with a_master(tmp_path) as api:
        await a_project(api, "shop")
        await a_project(api, "lab")
        ada = await a_user(api, "ada", shop="editor", lab="editor")
        bob = await a_user(api, "bob", shop="editor")
        await upload_blocks(ada, [SECRET], "shop")
        await put(api, cached)
        asked = [block_of(data) for data in (SECRET, cached, UNKNOWN)]
        names = [block.name for block in asked]
        assert await missing_blocks(ada, asked, "shop") == names[1:]
        assert await missing_blocks(ada, asked, "lab") == names
        assert await missing_blocks(bob, asked, "shop") == names
        wrong = [await bob.call("PUT", f"/api/v1/trees/blocks/{name}?project=shop", data=b"x") for name in names]
        assert {(status, answer["code"]) for status, answer in wrong} == {(422, "invalid")}
        assert [await put_block(bob, data, "shop") for data in (SECRET, UNKNOWN)] == [204, 204]
        assert (await bob.call("GET", f"/api/v1/trees/blocks/{names[0]}?project=shop"))[0] == 405


async def test_a_new_user_does_not_inherit_the_blocks_of_a_namesake(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        await upload_blocks(await a_user(api, "ada", default="editor"), [SECRET])
        assert (await api.call("DELETE", "/api/v1/users/ada"))[0] < 300
        await asyncio.sleep(1)
        namesake = await a_user(api, "ada", default="editor")
        assert await missing_blocks(namesake, [block_of(SECRET)]) == [block_of(SECRET).name]


async def test_a_tree_with_blocks_of_others_is_refused_like_one_with_unknown_blocks(tmp_path: Path) -> None:
    of_ada, unknown = small_tree({".env": SECRET}), small_tree({".env": UNKNOWN})
    async with a_master(tmp_path) as api:
        ada = await a_user(api, "ada", default="editor")
        bob = await a_user(api, "bob", default="editor")
        await upload_blocks(ada, of_ada.blocks)
        refusals = [await refusal_of(api, tree, "bob") for tree in (of_ada, unknown)]
        for tree in (of_ada, unknown):
            await upload_blocks(bob, [data for data in tree.blocks if data not in {SECRET, UNKNOWN}])
        refusals += [await refusal_of(api, tree, "bob") for tree in (of_ada, unknown)]
        assert {(one.code, str(one), one.details["is_incomplete"]) for one in refusals} == {
            (Code.CONFLICT, str(refusals[0]), True)
        }
        await upload_blocks(bob, [SECRET])
        assert await api.master.context.files.trees.refuse_unless_own("default", "bob", of_ada.bundle)


async def test_a_malformed_tree_is_refused(tmp_path: Path) -> None:
    tree = small_tree({"a": b"a" * 100})
    manifest, content = tree.root.contents
    malformed = [
        small_bundle({"a": b"a"}),
        small_tree({".git/config": b"a"}),
        tree.with_root(size=1),
        tree.with_root(files=-1),
        tree.with_root(top="above"),
    ]
    understated = tree.with_root(contents=(manifest, FileBlock(content.digest, 1)))
    async with a_master(tmp_path) as api:
        for one in (*malformed, understated):
            await upload_blocks(api, one.blocks)
        assert [(await refusal_of(api, one)).code for one in malformed] == [Code.INVALID] * len(malformed)
        assert (await refusal_of(api, understated)).code is Code.CONFLICT
        assert await put_block(api, b"") == 422


async def test_a_tree_must_fit_the_limit_and_the_quota_of_its_project(tmp_path: Path) -> None:
    small, large = small_tree({"a": b"a" * 3000}), small_tree({"a": b"a" * 4200})
    async with a_master(tmp_path, run_artifacts_max=4096) as api:
        await upload_blocks(api, [*small.blocks, *large.blocks[1:]])
        assert (await api.call("GET", "/api/v1/trees/limit"))[1]["bytes_max"] == 4096
        refusal = await refusal_of(api, large)
        assert refusal.code is Code.TOO_LARGE
        assert "run_artifacts_max" in str(refusal)
        await propose(api, c.PutProject(name="default", quota=Quota(stored_bytes=2048), owner="cluster"))
        assert (await api.call("GET", "/api/v1/trees/limit"))[1]["bytes_max"] == 2047
        assert "project default stores 0 B of its 2.0 KiB" in (await refusal_of(api, small)).message


async def test_unsubmitted_uploads_are_limited_and_expire(tmp_path: Path) -> None:
    first, second, third = (os.urandom(4000) for _ in range(3))
    async with a_master(tmp_path, run_artifacts_max=4096, upload_grace=10.0) as api:
        ada = await a_user(api, "ada", default="editor")
        bob = await a_user(api, "bob", default="editor")
        assert [await put_block(ada, data) for data in (first, second, first, third)] == [204, 204, 204, 413]
        assert await put_block(bob, third) == 204
        for _ in range(11):  # asking does not keep a block
            missing = await missing_blocks(ada, [block_of(first)])
            await asyncio.sleep(1)
        assert missing == [block_of(first).name]
        assert await put_block(ada, third) == 204


@pytest.mark.real_clock("compares file times with the clock")
async def test_unsubmitted_blocks_and_their_receipts_are_swept(tmp_path: Path) -> None:
    tree = small_tree({"a": b"a"})
    async with a_master(tmp_path, lease=60.0, election_timeout=0.5) as api:
        await upload_blocks(api, tree.blocks)
        stored = [path for path in tmp_path.rglob("*") if len(path.name) == 64]
        assert len(stored) > len(tree.blocks)
        await api.master.context.files.sweeper.sweep()
        assert all(path.exists() for path in stored)
        for path in stored:
            os.utime(path, (0, 0))
        await api.master.context.files.sweeper.sweep()
        assert not any(path.exists() for path in stored)
        assert (await refusal_of(api, tree)).code is Code.CONFLICT


async def test_a_full_disk_refuses_known_and_unknown_blocks_alike(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        await upload_blocks(api, [SECRET])
    async with a_master(tmp_path, disk_free_min=2**60) as api:
        assert [await put_block(api, data) for data in (SECRET, UNKNOWN)] == [507, 507]
        assert (await api.call("GET", "/api/v1/trees/limit"))[0] == 507
