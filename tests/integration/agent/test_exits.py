"""Tests that an autoscaled agent exits when it is not needed, so that its machine can be deleted.

It exits when the master retires it (removes it from the cluster), or after the idle time set in `exit_when_idle`.
"""

import asyncio

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from pistage import wire
from pistage.agent import idleness, service
from pistage.agent.session.credential import join_cluster
from pistage.config.services import AgentConfig
from pistage.errors import PistageError
from pistage.wire.invitations import Invitation
from tests.support.agent.fake_master import script, task


@pytest.mark.real_clock("the agent runs steps as real processes")
async def test_retired_agent_exits_even_if_its_reports_are_unacknowledged(master, start_agent, running, monkeypatch):
    async def retire_at_first_report(socket, message):
        if isinstance(message, wire.EventReport):
            await master.send(wire.Goodbye(reason="over", is_final=True))
            master.is_discarding = True
        else:
            await hear(socket, message)

    hear = master._hear
    monkeypatch.setattr(master, "_hear", retire_at_first_report)
    monkeypatch.setattr(service, "_LAST_TIDY_S", 3600)
    agent = await start_agent("host")
    await master.assign(task(script("true")))
    async with asyncio.timeout(60):
        await running[agent]
    assert agent.attempt_count == 0


async def test_agent_that_cannot_join_gives_up_after_exit_when_idle(tmp_path, monkeypatch):
    async def unavailable(_):
        return web.Response(status=503)

    monkeypatch.setattr(idleness, "_ALONE_MIN_S", 0)
    async with RawTestServer(unavailable) as server, asyncio.timeout(60):
        line = Invitation(masters=(f"http://127.0.0.1:{server.port}",), authority="", secret="s" * 43).line()
        settings = AgentConfig.model_validate({"data_dir": tmp_path, "join": line, "exit_when_idle": 0.001})
        with pytest.raises(PistageError, match="could not join within its exit_when_idle"):
            await join_cluster(settings, None)
