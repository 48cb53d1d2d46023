"""End-to-end test of stale reads: with `?stale=1`, a master without a leader serves state and logs, marked as stale."""

from __future__ import annotations

from pathlib import Path

from pistage import wire
from tests.support.e2e.masters import a_group
from tests.support.master.fakes import HELLO_YAML, Api, an_agent


async def test_isolated_master_serves_stale_reads(tmp_path: Path) -> None:
    async with a_group(tmp_path, PISTAGE_LOG_REPLICAS="3") as (masters, ask):
        leader = await ask.leader()
        left = next(name for name in masters.running if name != leader)
        api = Api(ask.session, masters.urls[leader])
        async with an_agent(api) as (agent, _):
            run = await api.submit()
            assign = await agent.receive(wire.Assign)
            await agent.accept(assign)
            await agent.print(assign, b"hello\n")
            waits = await api.submit(HELLO_YAML + "agent: nowhere\n")
            await ask.settled(3)
        for name in set(masters.running) - {left}:
            masters.kill(name)
        alone = Api(ask.session, masters.urls[left])
        for path in (
            f"runs/{run['id']}",
            f"runs/{waits['id']}/why",
            "runs",
            "agents",
            "queues",
            "schedules",
            "cluster",
        ):
            async with ask.session.get(f"{alone.url}/api/v1/{path}?stale=1") as response:
                assert response.status == 200, (path, await response.text())
                assert int(response.headers["Pistage-Applied-Index"]) > 0
        async with ask.session.get(f"{alone.url}/api/v1/runs/{run['id']}/logs?stale=1") as response:
            assert (response.status, await response.text()) == (200, "hello\n")
            assert response.headers["Pistage-Incomplete"] == "maybe"
            assert int(response.headers["Pistage-Leader-Contact-Ms"]) >= 0
        status, found = await alone.call("GET", "/api/v1/logs?grep=hello&stale=1")
        assert (status, '"text": "hello"' in found) == (200, True)
        assert (await alone.call("GET", f"/api/v1/runs/{run['id']}/logs"))[0] == 503
