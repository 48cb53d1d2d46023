"""Restores and stores a cache as a fake agent."""

from pistage import wire
from pistage.core import commands as c
from pistage.wire.stored_files import CacheRequest, FoundCache, pack_fields, unpack_fields
from tests.support.master.fakes import Api, FakeAgent


async def swap_cache(api: Api, agent: FakeAgent, name: str, names: dict[str, str]) -> str | None:
    """Execute the next task, storing a cache called `name`. Return the name of the cache that it restored."""
    assign = await agent.receive(wire.Assign)
    await agent.accept(assign)
    about = {"attempt_id": assign.attempt_id, "fence": assign.fence}
    wanted = pack_fields(CacheRequest(**about, key="k", files_hash="p:"))
    async with api.session.post(f"{api.url}/agent/v1/caches/find", data=wanted) as answer:
        found = names[unpack_fields(FoundCache, await answer.read()).bundle] if answer.status == 200 else None
    bundle = name.encode().hex().ljust(64, "0")
    names[bundle] = name
    await agent.report(c.CacheStored(**about, at=1, key="k", files_hash="p:", bundle=bundle, files=1, size=1))
    await agent.finish(assign)
    return found
