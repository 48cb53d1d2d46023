"""Tests of races and failures during the handshake with which a (fake) agent connects to a master.

The agent sends `Hello`, and the master starts the session by responding with `Welcome`.
"""

import asyncio
import contextlib
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from pistage import wire
from pistage.core import limits
from pistage.errors import Code, PistageError
from pistage.master.consensus.raft_log import RaftLog
from pistage.master.state.queries import assignment_queries, attempt_queries
from tests.support.master.fakes import a_master, an_agent, an_info


async def test_cancellation_during_the_handshake_is_sent_after_the_assignment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    load_assignments = assignment_queries.assignments
    async with a_master(tmp_path) as api:
        async with an_agent(api) as (agent, _):
            run = await api.submit()
            assign = await agent.receive(wire.Assign)
        sessions = api.master.context.sessions  # type: ignore[attr-defined]

        async def cancel_meanwhile(snapshot: Any, attempt_ids: list[str], url_of_run: Any, **more: Any) -> Any:
            found = await load_assignments(snapshot, attempt_ids, url_of_run, **more)
            await api.call("POST", f"/api/v1/runs/{run['id']}/cancel")
            async with asyncio.timeout(60):
                while sessions._sessions[agent.id].outgoing.empty():  # noqa: ASYNC110 - must not consume the queue
                    await asyncio.sleep(0)
            return found

        monkeypatch.setattr(assignment_queries, "assignments", cancel_meanwhile)
        async with an_agent(api, agent.id) as (again, _):
            words = [wire.unpack_message(await again.socket.receive_bytes(timeout=60)) for _ in range(2)]
            assert words[0] == assign
            assert isinstance(cancel := words[1], wire.Cancel)
            assert (cancel.attempt_id, cancel.reason) == (assign.attempt_id, "cancelled by cluster")
            assert 0 < cancel.cleanup_s <= limits.CLEANUP_S


async def test_session_is_not_registered_if_the_welcome_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail(snapshot: Any, agent_id: str) -> list[str]:
        raise PistageError(Code.STORAGE, "no space for it")

    monkeypatch.setattr(attempt_queries, "live_runs", fail)
    async with a_master(tmp_path) as api, api.session.ws_connect(api.url + "/agent/v1/session") as socket:
        await socket.send_bytes(wire.pack_message(wire.Hello(info=an_info(wire.new_id()))))
        assert isinstance(wire.unpack_message(await socket.receive_bytes(timeout=60)), wire.Goodbye)
        _, agents = await api.call("GET", "/api/v1/agents")
        assert [item["is_connected"] for item in agents["items"]] == [False]


async def test_reconnecting_agent_is_not_lost_while_the_masters_disk_is_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(store: RaftLog, writes: object) -> None:
        raise PistageError(Code.STORAGE, "the master's disk is full")

    async with a_master(tmp_path, lease=2.0, heartbeat=0.1) as api:
        async with an_agent(api) as (agent, _):
            run = await api.submit()
            assign = await agent.receive(wire.Assign)
            await agent.accept(assign)
        held = (wire.HeldAttempt(attempt_id=assign.attempt_id, run_id=run["id"], fence=assign.fence),)
        with monkeypatch.context() as full:
            full.setattr(RaftLog, "write", refuse)
            for _ in range(6):
                with contextlib.suppress(aiohttp.WSServerHandshakeError):
                    async with api.session.ws_connect(api.url + "/agent/v1/session") as socket:
                        await socket.send_bytes(wire.pack_message(wire.Hello(info=an_info(agent.id), held=held)))
                        assert isinstance(wire.unpack_message(await socket.receive_bytes(timeout=60)), wire.Goodbye)
                await asyncio.sleep(0.4)  # an agent's delay between connection attempts
        await asyncio.sleep(1.2)  # at least one check for lost agents, but less than a lease
        async with an_agent(api, agent.id, held=held) as (_, welcome):
            assert [verdict.is_kept for verdict in welcome.verdicts] == [True]


async def test_client_without_hello_is_disconnected_without_an_error_log(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with a_master(tmp_path) as api:
        async with api.session.ws_connect(api.url + "/agent/v1/session") as socket:
            await socket.send_str("hello")
            assert isinstance(wire.unpack_message(await socket.receive_bytes(timeout=60)), wire.Goodbye)
        async with api.session.ws_connect(api.url + "/agent/v1/session"):
            pass
    assert not [record for record in caplog.records if record.levelname == "ERROR"]
