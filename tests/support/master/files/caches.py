"""An agent that restores and stores a cache."""

from pistage import wire
from pistage.core import commands as c
from pistage.wire.stored_files import CacheRequest, FoundCache, pack_fields, unpack_fields
from tests.support.master.fakes import Api, FakeAgent


async def swap_cache(api: Api, agent: FakeAgent, name: str, names: dict[str, str]) -> str | None:
    """Do the next task, which stores a cache of this name; returns the name of the one that it began with."""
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
