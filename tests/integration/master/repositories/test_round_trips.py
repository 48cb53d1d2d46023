"""Tests of the order of a master's requests to a Git provider, and of the connections that they use."""

import asyncio
from pathlib import Path

import pytest
from aiohttp import web

from pistage.errors import PistageError
from pistage.master.repositories.agent_remotes import AgentRemotes
from pistage.master.state.queries.repositories import repository_queries, suspension_queries
from tests.support.forges.deploys import PATH, VALUE, some_deploys


def subject_of(request: web.Request) -> str:
    """Return what a request of the master itself reads, or "" for any other request."""
    if "pistage" not in request.headers["User-Agent"].lower():
        return ""
    subjects = {"/info/refs": "refs", "/pulls": "pulls", f"/repos/{PATH}": "identity", "/branches/main": "protection"}
    return next((subject for ending, subject in subjects.items() if request.path.endswith(ending)), "")


async def test_identity_and_protection_are_read_together_after_the_refs(tmp_path: Path) -> None:
    subjects = []
    both = asyncio.Barrier(2)

    async def meet(request: web.Request) -> None:
        subjects.append(subject := subject_of(request))
        if subject in {"identity", "protection"}:
            await both.wait()

    async with some_deploys(tmp_path, is_polled=True) as ci:
        await ci.forge.protect(PATH, "main")
        await ci.deploy()
        await ci.push()
        ci.forge.interfere = ci.forge.interfere_with_git = meet
        await ci.look()
        ci.forge.interfere = ci.forge.interfere_with_git = None
        read = [one for one in subjects if one]
        assert (read[:2], sorted(read[2:4])) == (["refs", "pulls"], ["identity", "protection"])
        assert await ci.given() == VALUE


async def test_protection_of_another_repository_at_the_address_is_not_recorded(tmp_path: Path) -> None:
    async def replaced(request: web.Request) -> web.Response | None:
        return web.json_response({"id": 987_654, "full_name": PATH}) if subject_of(request) == "identity" else None

    async with some_deploys(tmp_path, is_polled=True) as ci:
        await ci.deploy()
        ci.forge.interfere = replaced
        await ci.forge.protect(PATH, "main")
        await ci.push()
        with pytest.raises(PistageError, match="another repository is at this address"):
            await ci.look()
        async with ci.api.master.context.replica.reader.snapshot() as snapshot:
            assert await suspension_queries.protection(snapshot, ci.id) == {}


async def test_refs_and_the_probe_for_privacy_use_the_connections_of_the_api(tmp_path: Path) -> None:
    clients: dict[str, list[object]] = {"refs": [], "api": []}

    async def note(request: web.Request) -> None:
        if "pistage" in request.headers["User-Agent"].lower():
            kind = "refs" if subject_of(request) == "refs" else "api"
            clients[kind].append(request.transport.get_extra_info("peername"))

    async with some_deploys(tmp_path, is_polled=True) as ci:
        context = ci.api.master.context
        async with context.replica.reader.snapshot() as snapshot:
            repository = await repository_queries.with_id(snapshot, ci.id)
        ci.forge.interfere = ci.forge.interfere_with_git = note
        await ci.look()
        await AgentRemotes(context.remotes).remote_of(repository, is_strict=False, is_untrusted=True)
        for _ in range(8):  # the pool hands out its connections in turn
            await (await context.remotes.at_forge(repository)).fetch_location()
        assert len(clients["refs"]) == 2
        assert set(clients["refs"]) <= set(clients["api"])
