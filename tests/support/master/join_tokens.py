"""Helpers for agents that join with a join token and then authenticate with their own secret."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any

import aiohttp

from pistage import wire
from pistage.core.features import Feature
from pistage.wire.invitations import JOIN_PATH, digest_of, parse_join_token
from tests.support.master.fakes import Api, FakeAgent, an_info

INVITATIONS = "/api/v1/agents/invitations"


async def a_line(api: Api, **grant: Any) -> dict[str, Any]:
    """Create a join token."""
    status, made = await api.call("POST", INVITATIONS, json=grant)
    assert status == 201, made
    return dict(made)


async def join(api: Api, made: Mapping[str, Any], agent_id: str, secret: str = "") -> int:
    """Join as an agent and return the HTTP status. The agent's secret defaults to its id."""
    body = {"invitation": parse_join_token(made["line"]).secret, "agent_id": agent_id}
    return (await api.call("POST", JOIN_PATH, json=body | {"digest": digest_of(secret or agent_id)}))[0]


@asynccontextmanager
async def shown(api: Api, secret: str) -> AsyncIterator[Api]:
    """Yield a client for the same master that authenticates with `secret`."""
    async with aiohttp.ClientSession(headers={"Authorization": f"Bearer {secret}"}) as session:
        yield Api(session, api.url)


@asynccontextmanager
async def connected(
    own: Api, agent_id: str, name: str = "fake", *, held: tuple[wire.HeldAttempt, ...] = (), **about: Any
) -> AsyncIterator[tuple[FakeAgent, Any]]:
    """Connect an agent with this metadata, and yield it with the master's first response."""
    async with own.session.ws_connect(own.url + "/agent/v1/session") as socket:
        agent = FakeAgent(socket, agent_id)
        info = replace(an_info(agent_id, features=tuple(Feature), **about), name=name)
        await agent.send(wire.Hello(info=info, held=held))
        yield agent, wire.unpack_message(await socket.receive_bytes())
