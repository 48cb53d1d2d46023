"""Tests that an agent can read and store only the artifacts and caches of its own tasks, on a real master.

This applies to agents that registered with a join token. Files are stored as content-addressed blocks, and the master
records a receipt for each block that an agent uploads, as proof that the agent has its content.
"""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from pistage import wire
from pistage.core import commands as c
from pistage.core.commands import versions
from pistage.core.plans.build_storage import LAYERS_KEY
from pistage.value import replace
from pistage.wire.bundles import BundleRoot, block_of, pack_entries
from pistage.wire.stored_files import (
    CacheRequest,
    FoundLayers,
    LayersRequest,
    pack_fields,
    unpack_digests,
    unpack_fields,
)
from tests.support.master.agents.states import until_adopted
from tests.support.master.fakes import Api, FakeAgent, a_master
from tests.support.master.files.bundles import a_run_with, entries_of, put, store_bundle
from tests.support.master.join_tokens import a_line, connected, join, shown

PIN = b"pin=4711"
CACHED = "name: Cached\nimage: busybox\nuses: {t: {steps: [{run: x, cache: {key: k, paths: [c]}}]}}\n"
PASSED_ON = """
name: Passed on
image: busybox
retry: 0
uses:
  make: {artifacts: {a: a}, steps: [{run: x}]}
  use: {needs: [make], files: {in/: make.a}, steps: [{run: x}]}
"""


@dataclass
class Invited:
    """A fake agent that joined with a join token: its session, and a client for its HTTP requests."""

    own: Api
    session: FakeAgent

    async def begin(self) -> wire.Assign:
        assign: wire.Assign = await self.session.receive(wire.Assign)
        await self.session.accept(assign)
        return assign

    async def status(self, method: str, path: str, body: bytes | None = None) -> int:
        async with self.own.session.request(method, f"{self.own.url}/agent/v1/{path}", data=body) as answer:
            return answer.status

    async def reads(self, bundle: str, root: BundleRoot) -> set[int]:
        names = [bundle, *(block.name for block in (*root.entries, *root.contents))]
        return {await self.status("GET", f"blocks/{name}") for name in reversed(names)}

    async def missing(self, contents: Sequence[bytes]) -> list[bytes]:
        by_digest = {block_of(data).digest: data for data in contents}
        url = f"{self.own.url}/agent/v1/blocks/missing"
        async with self.own.session.post(url, data=wire.pack_value(list(by_digest))) as answer:
            return [by_digest[digest] for digest in unpack_digests(await answer.read())]

    async def finds(self, assign: wire.Assign, key: str) -> int:
        wanted = CacheRequest(attempt_id=assign.attempt_id, fence=assign.fence, key=key, files_hash="")
        return await self.status("POST", "caches/find", pack_fields(wanted))


@asynccontextmanager
async def an_invited(api: Api, *held: wire.Assign, agent_id: str = "a", is_new: bool = True) -> AsyncIterator[Invited]:
    if is_new:
        assert await join(api, await a_line(api), agent_id) == 204
    kept = tuple(wire.HeldAttempt(attempt_id=one.attempt_id, run_id=one.run_id, fence=one.fence) for one in held)
    async with shown(api, agent_id) as own, connected(own, agent_id, held=kept) as (session, _):
        yield Invited(own, session)


def about(assign: wire.Assign, bundle: str, at: int | None = None) -> dict[str, Any]:
    key = {"at": at or wire.now_ms() + 60_000, "attempt_id": assign.attempt_id, "fence": assign.fence}
    return key | {"bundle": bundle, "files": 1, "size": 1}


async def kept(api: Api, table: str) -> list[str]:
    async with api.master.context.replica.reader.single() as snapshot:  # type: ignore[attr-defined]
        return [bundle for (bundle,) in await snapshot.rows(f"SELECT bundle FROM {table} ORDER BY at")]


async def test_agent_without_a_task_that_uses_files_has_no_block_access(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        foreign = await store_bundle(api, {"pin": PIN})
        await a_run_with(api, {"a": foreign})
        async with an_invited(api) as agent:
            for _ in ("idle", "at a plain task"):
                assert await agent.reads(*foreign) == {403}
                assert await agent.status("GET", f"blocks/{block_of(b'pin=4712').name}") == 403
                assert await agent.status("PUT", f"blocks/{block_of(b'junk').name}", b"junk") == 403
                assert await agent.status("POST", "blocks/missing", wire.pack_value([block_of(PIN).digest])) == 403
                await api.submit()
                await agent.begin()


async def test_agent_can_read_input_files_only_while_its_task_runs(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_invited(api) as agent:
        foreign = await store_bundle(api, {"pin": PIN})
        await api.submit(PASSED_ON)
        make = await agent.begin()
        made = await store_bundle(agent.own, {"a": b"0123456789"}, block_bytes=4)
        await agent.session.report(c.ArtifactStored(**about(make, made[0]), name="a"))
        await agent.session.finish(make)
        use = await agent.begin()
        assert (await agent.reads(*made), await agent.reads(*foreign)) == ({200}, {403})
        async with an_invited(api, agent_id="b") as another:
            assert await another.reads(*made) == {403}
        await agent.session.finish(use)
        assert await agent.reads(*made) == {403}


async def test_upload_skips_only_blocks_that_the_same_agent_sent(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_invited(api) as agent:
        await put(api, PIN)
        await api.submit(PASSED_ON)
        await agent.begin()
        await put(agent.own, b"mine")
        assert await agent.missing([PIN, b"pin=4712", b"mine"]) == [PIN, b"pin=4712"]


@pytest.mark.parametrize("how", ["a foreign bundle", "a foreign block", "another name", "no bundle"])
async def test_attempt_is_marked_lost_if_it_reports_files_it_did_not_upload(tmp_path: Path, how: str) -> None:
    async with a_master(tmp_path) as api, an_invited(api) as agent:
        bundle, root = await store_bundle(api, {"pin": PIN})
        run = await api.submit(PASSED_ON)
        make = await agent.begin()
        if how == "a foreign block":
            await put(agent.own, root.pack())
            await put(agent.own, await api.master.context.files.blocks.get(root.entries[0].digest))  # type: ignore[attr-defined]
        elif how == "another name":
            await store_bundle(agent.own, {"pin": PIN})
        stored = about(make, "../nothing" if how == "no bundle" else bundle)
        reported = await agent.session.report(c.ArtifactStored(**stored, name="b" if how == "another name" else "a"))
        assert (reported.refused, await kept(api, "artifact")) == ((make.attempt_id,), [])
        attempt = (await api.run(run["id"]))["tasks"][0]["attempts"][0]
        assert attempt["state"] == "lost" and "files that it did not upload" in attempt["reason"]


async def test_resent_older_checkpoint_without_upload_receipts_is_ignored(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_invited(api) as agent:
        await api.submit(PASSED_ON)
        make = await agent.begin()
        (earlier, _), (later, _) = await store_bundle(api, {"a": b"1"}), await store_bundle(agent.own, {"a": b"2"})
        await agent.session.report(c.ArtifactStored(**about(make, later), name="a"))
        reported = await agent.session.report(c.ArtifactStored(**about(make, earlier, at=1), name="a"))
        assert (reported.refused, await kept(api, "artifact")) == ((), [later])


async def test_agent_can_still_read_its_cache_after_the_entry_is_replaced(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_invited(api) as agent:
        await api.submit(CACHED)
        await api.submit(CACHED)
        writer, reader = await agent.begin(), await agent.begin()
        foreign, _ = await store_bundle(api, {"c": PIN})
        first, second = await store_bundle(agent.own, {"c": b"1"}), await store_bundle(agent.own, {"c": b"2"})
        for bundle, key in ((first[0], "k"), (foreign, "k"), (second[0], "another")):
            await agent.session.report(c.CacheStored(**about(writer, bundle), key=key, files_hash=""))
        assert await kept(api, "cache") == [first[0]]
        assert [await agent.finds(reader, key) for key in ("k", "another")] == [200, 403]
        await agent.session.report(c.CacheStored(**about(writer, second[0]), key="k", files_hash=""))
        await agent.session.finish(writer)
        assert await agent.reads(*first) == {200}


async def test_unchanged_cache_is_stored_under_a_new_hash_without_upload(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        async with an_invited(api, agent_id="b") as earlier:
            await api.submit(CACHED)
            assign = await earlier.begin()
            bundle, _ = await store_bundle(earlier.own, {"c": b"1"})
            await earlier.session.report(c.CacheStored(**about(assign, bundle), key="k", files_hash="1"))
            await earlier.session.finish(assign)
        await api.call("DELETE", "/api/v1/agents/b?force=1")
        async with an_invited(api) as agent:
            await api.submit(CACHED)
            await agent.session.report(c.CacheStored(**about(await agent.begin(), bundle), key="k", files_hash="2"))
        assert await kept(api, "cache") == [bundle] * 2


async def test_upload_receipts_and_read_access_survive_a_master_restart(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_invited(api) as agent:
        await api.submit(CACHED)
        assign = await agent.begin()
        cache = await store_bundle(agent.own, {"c": b"1"})
    async with a_master(tmp_path) as api, an_invited(api, assign, is_new=False) as agent:
        await agent.session.report(c.CacheStored(**about(assign, cache[0]), key="k", files_hash="1"))
        assert await agent.reads(*cache) == {200}


async def test_uploads_to_old_masters_are_accepted_without_receipts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as older:
        older.setattr(versions, "NEWEST", 3)
        async with a_master(tmp_path) as api, an_invited(api) as agent:
            await api.submit(PASSED_ON)
            before = await agent.begin()
            bundle, _ = await store_bundle(api, {"a": b"1"})
    async with a_master(tmp_path) as api, an_invited(api, before, is_new=False) as agent:
        await until_adopted(api)
        await api.submit(PASSED_ON)
        after = await agent.begin()
        reported = await agent.session.report(
            *(c.ArtifactStored(**about(one, bundle), name="a") for one in (before, after))
        )
        assert (reported.refused, await kept(api, "artifact")) == ((after.attempt_id,), [bundle])


async def test_build_stores_the_layers_that_it_was_given_but_no_others(tmp_path: Path) -> None:
    async def begin() -> tuple[wire.Assign, FoundLayers]:
        await api.submit("name: CI\nbuild: true\n")
        assign = await agent.begin()
        wanted = pack_fields(LayersRequest(attempt_id=assign.attempt_id, fence=assign.fence, build="1", secrets=""))
        async with agent.own.session.post(f"{api.url}/agent/v1/layers/find", data=wanted) as answer:
            return assign, unpack_fields(FoundLayers, await answer.read())

    async def store(root: BundleRoot, files_hash: str) -> bool:
        await put(agent.own, root.pack())
        bundle = block_of(root.pack()).name
        await agent.session.report(c.CacheStored(**about(assign, bundle), key=LAYERS_KEY, files_hash=files_hash))
        return bundle in await kept(api, "cache")

    async with a_master(tmp_path) as api:
        await put(api, PIN)
        async with an_invited(api) as agent:
            assign, found = await begin()
            bundle, root = await store_bundle(agent.own, files := {"layer": b"layer"})
            index = pack_entries(entries_of(files))
            assert await store(root, found.files_hash)
            await agent.session.finish(assign)
        async with an_invited(api, agent_id="b") as agent:
            assign, found = await begin()
            assert (found.bundle, await agent.missing([b"layer", *index, PIN])) == (bundle, [PIN])
            assert not await store(replace(root, contents=(block_of(PIN),)), found.files_hash)
            assert not await store(replace(root, files=2), f"{LAYERS_KEY}-of-other-secrets:1")
            assert await store(replace(root, files=2), found.files_hash)
