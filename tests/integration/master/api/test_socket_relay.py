"""Tests of how followers relay the sessions and shells of agents that cannot reach the leader."""

import asyncio
from pathlib import Path

import aiohttp
import pytest

from pistage import wire
from pistage.agent.session import connection
from pistage.client import Client
from pistage.wire.session import RELAY_HEADER
from tests.support.master.fakes import TOKEN, FakeAgent, an_info
from tests.support.master.shells import WAITS, at_work
from tests.support.master.three_masters import three_masters
from tests.support.ports import free_port

SESSION = "/agent/v1/session"
CALM = {"election_timeout": 3.0, "lease": 300.0}  # a busy machine must not cause an election


async def test_follower_relays_only_agents_that_need_it_and_passes_pings_on(tmp_path: Path) -> None:
    async with three_masters(tmp_path, **CALM) as masters:
        leader = await masters.leader()
        follower, http = next(url for url in masters.urls if url != leader.url), masters.session
        proxied = {"X-Forwarded-For": "192.0.2.1"}
        for headers, status in (
            ({}, 307),
            ({RELAY_HEADER: "http://former-leader.example.org:8470"}, 307),  # the new leader may be reachable
            ({RELAY_HEADER: leader.url}, 400),  # not a WebSocket
            (proxied, 307),  # the master's own reverse proxy
            (proxied | {"Host": "ci.example.org"}, 400),  # a load balancer that drops the Upgrade header
            ({RELAY_HEADER: leader.url, "Authorization": "Bearer wrong"}, 401),
        ):
            async with http.get(follower + SESSION, headers=headers, allow_redirects=False) as answer:
                assert answer.status == status, headers

        agent_id, balanced = wire.new_id(), proxied | {"Host": "ci.example.org"}
        async with asyncio.timeout(120), http.ws_connect(follower + SESSION, headers=balanced, autoping=False) as first:
            await first.send_bytes(wire.pack_message(wire.Hello(info=an_info(agent_id, "dead"), held=())))
            await FakeAgent(first, agent_id).receive(wire.Welcome)
            # The leader pings the first process, which never responds. The relay must not respond in its place.
            async with http.ws_connect(follower + SESSION, headers={RELAY_HEADER: leader.url}) as second:
                await second.send_bytes(wire.pack_message(wire.Hello(info=an_info(agent_id, "restarted"), held=())))
                await FakeAgent(second, agent_id).receive(wire.Welcome)
                assert aiohttp.WSMsgType.PING in [message.type async for message in first]
                await masters.stop(leader.url)
                async for _ in second:  # the relay closes with the leader's connection
                    pass


@pytest.mark.real_clock("the agent runs steps as real processes")
async def test_agent_that_reaches_only_a_follower_runs_tasks_and_shells(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with three_masters(tmp_path, **CALM) as masters:
        leader = await masters.leader()
        follower, url_at = next(url for url in masters.urls if url != leader.url), connection.url_at
        closed = free_port()
        monkeypatch.setattr(connection, "_BEATS_MISSED_MAX", 600)  # the machine may be busy
        monkeypatch.setattr(
            connection, "url_at", lambda at, path: url_at(at if str(at) == follower else at.with_port(closed), path)
        )
        async with (
            at_work(leader, tmp_path, follower, text=WAITS) as (run_id, _),
            Client([leader.url], TOKEN) as client,
            client.open_shell(run_id, "main", ["cat"]) as shell,
        ):
            assert await shell.communicate(b"there and back") == (b"there and back", b"")
