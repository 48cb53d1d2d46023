"""Tests of step logs during a failover of three in-process masters: they continue at the right byte and stay
complete.
"""

import hashlib
import random
from pathlib import Path

import aiohttp
import pytest

from pistage import wire
from tests.support.master.fakes import FakeAgent, an_agent
from tests.support.master.three_masters import three_masters


async def say(agent: FakeAgent, assign: wire.Assign, whole: bytes, start: int) -> int:
    """Send up to 20 frames of `whole` from `start`, wait for their acknowledgement, and return the acknowledged
    length.
    """
    offset = start
    for _ in range(20):
        end = len(whole) if offset + 7_000 > len(whole) else offset + 7_000
        frame = wire.OutputFrame(
            attempt_id=assign.attempt_id, step="1", stream=1, offset=offset, at=wire.now_ms(), data=whole[offset:end]
        )
        await agent.send(frame)
        offset = end
    while (ack := await agent.receive(wire.OutputAck)).length < offset:
        assert not ack.is_gap
    return int(ack.length)


async def test_a_reader_connected_to_a_follower_continues_at_the_next_leader(
    tmp_path: Path,
) -> None:
    async with three_masters(tmp_path) as masters:
        first = await masters.leader()
        beside = next(url for url in masters.urls if url != first.url)
        async with an_agent(first) as (agent, _):
            run = await first.submit()
            assign = await agent.receive(wire.Assign)
            await agent.accept(assign)
            assert (await agent.print(assign, b"hello")).length == 5
            url = f"{beside}/api/v1/runs/{run['id']}/logs?follow=1"
            async with masters.session.get(url) as response:
                assert await response.content.readexactly(5) == b"hello"
                await masters.stop(first.url)
                with pytest.raises(aiohttp.ClientPayloadError):  # a normal end would mean that the logs are complete
                    await response.content.read()
        second = await masters.leader(other_than=first.url)
        async with an_agent(second, agent.id) as (again, _), masters.session.get(url + "&offset=5") as response:
            assert (await again.print(assign, b" world", 5)).length == 11
            assert await response.content.readexactly(6) == b" world"


async def test_no_acknowledged_logs_are_lost_in_a_failover(tmp_path: Path) -> None:
    whole = random.Random(1).randbytes(280_000)
    async with three_masters(tmp_path) as masters:
        first = await masters.leader()
        async with an_agent(first) as (agent, _):
            run = await first.submit()
            assign = await agent.receive(wire.Assign)
            await agent.accept(assign)
            acked = await say(agent, assign, whole, 0)
            assert acked == 140_000
        await masters.stop(first.url)
        second = await masters.leader(other_than=first.url)
        held = (wire.HeldAttempt(attempt_id=assign.attempt_id, run_id=run["id"], fence=assign.fence),)
        async with an_agent(second, agent.id, held=held) as (again, welcome):
            assert [verdict.is_kept for verdict in welcome.verdicts] == [True]
            assert (await again.print(assign, b"")).length == acked
            assert await say(again, assign, whole, acked) == len(whole)
            await again.finish(assign, length=len(whole))
        assert (await second.ended(run["id"]))["state"] == "succeeded"
        for url in masters.up:
            exact = {"Accept": "application/octet-stream"}
            async with masters.session.get(f"{url}/api/v1/runs/{run['id']}/logs", headers=exact) as response:
                assert response.status == 200
                assert hashlib.sha256(await response.read()).digest() == hashlib.sha256(whole).digest()
