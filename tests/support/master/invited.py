"""Agents that join by an invitation, and then speak with a secret of their own."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any

import aiohttp

from pistage import wire
from pistage.core.model import Feature
from pistage.wire.invitations import JOIN_PATH, digest_of, parse_join_token
from tests.support.master.fakes import Api, FakeAgent, an_info

INVITATIONS = "/api/v1/agents/invitations"


async def a_line(api: Api, **grant: Any) -> dict[str, Any]:
    """A new invitation."""
    status, made = await api.call("POST", INVITATIONS, json=grant)
    assert status == 201, made
    return dict(made)


async def join(api: Api, made: Mapping[str, Any], agent_id: str, secret: str = "") -> int:
    """The status with which an agent is let in. Its secret is its id, unless said otherwise."""
    body = {"invitation": parse_join_token(made["line"]).secret, "agent_id": agent_id}
    return (await api.call("POST", JOIN_PATH, json=body | {"digest": digest_of(secret or agent_id)}))[0]


@asynccontextmanager
async def shown(api: Api, secret: str) -> AsyncIterator[Api]:
    """The same master, for whoever has this secret."""
    async with aiohttp.ClientSession(headers={"Authorization": f"Bearer {secret}"}) as session:
        yield Api(session, api.url)


@asynccontextmanager
async def connected(
    own: Api, agent_id: str, name: str = "fake", *, held: tuple[wire.HeldAttempt, ...] = (), **about: Any
) -> AsyncIterator[tuple[FakeAgent, Any]]:
    """An agent that says so of itself, and the first answer of the master."""
    async with own.session.ws_connect(own.url + "/agent/v1/session") as socket:
        agent = FakeAgent(socket, agent_id)
        info = replace(an_info(agent_id, features=tuple(Feature), **about), name=name)
        await agent.send(wire.Hello(info=info, held=held))
        yield agent, wire.unpack_message(await socket.receive_bytes())
