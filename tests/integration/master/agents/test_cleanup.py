"""Tests of how a real master deletes records that are not needed any more: old runs and absent agents.

Runs are removed with their logs, on request or beyond the history limits, unless a user has pinned them. Agents are
removed if they do not reconnect.
"""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from pistage import wire
from pistage.core import limits
from pistage.wire.invitations import JOIN_PATH, PROOF, digest_of, parse_join_token, proof_of
from tests.support.master.api.chains import failed_chain, retry, work
from tests.support.master.fakes import TOKEN, Api, a_master, an_agent
from tests.support.master.logs.retention import a_run, has_output, keep
from tests.support.waiting import until


async def names_of(api: Api) -> list[str]:
    _, listed = await api.call("GET", "/api/v1/runs")
    return [f"{run['name']}#{run['number']}" for run in listed["items"]]


async def agents_of(api: Api) -> list[str]:
    _, listed = await api.call("GET", "/api/v1/agents")
    return [agent["state"] for agent in listed["items"]]


async def until_said(ask: Callable[[Api], Awaitable[list[str]]], api: Api, said: list[str]) -> None:
    """Poll the master with `ask` until the result equals `said`."""
    async with asyncio.timeout(60):
        while await ask(api) != said:  # noqa: ASYNC110
            await asyncio.sleep(0.01)


async def remove(api: Api, run: dict[str, Any]) -> tuple[int, Any]:
    return await api.call("DELETE", f"/api/v1/runs/{run['id']}")


async def test_run_is_removed_with_its_logs_unless_pinned(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        first, second = await a_run(api, agent), await a_run(api, agent)
        await api.call("POST", f"/api/v1/runs/{second['id']}/pin")
        status, said = await remove(api, second)
        assert (status, said["detail"], said["hint"]) == (
            409,
            "Hello#2 cannot be removed: it is pinned",
            "unpin it with pistage unpin",
        )
        assert (await remove(api, first))[0] == 204
        await until(lambda: not has_output(tmp_path, first))
        assert (await remove(api, first))[0] == 404
        assert await names_of(api) == ["Hello#2"] and has_output(tmp_path, second)


async def test_run_cannot_be_removed_while_a_retry_uses_its_tasks(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        failed = await failed_chain(api, agent)
        _, again = await retry(api, failed["id"], {"failed": True})
        await work(agent, b"built\n")
        await work(agent, b"shipped\n")
        await api.ended(again["id"])
        assert (await remove(api, failed))[0] == 409
        assert (await remove(api, again))[0] == 204
        assert (await remove(api, failed))[0] == 204


async def test_runs_beyond_the_history_limits_are_removed(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        for _ in range(4):
            await a_run(api, agent)
        await keep(api, "*", age_s=None, history_runs_max=2)
        await until_said(names_of, api, ["Hello#4", "Hello#3"])
        assert (await keep(api, "*", age_s=None))["history_runs_max"] == 2  # like a client that predates this limit
        await keep(api, "*", age_s=None, history_runs_max=None, history_age_s=0.001)
        await until_said(names_of, api, [])


async def test_pinned_runs_do_not_count_towards_the_limits_of_history(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        for _ in range(3):
            run = await a_run(api, agent)
            await api.call("POST", f"/api/v1/runs/{run['id']}/pin")
        await a_run(api, agent)
        await a_run(api, agent)
        await keep(api, "*", history_runs_max=1)
        await until_said(names_of, api, ["Hello#5", "Hello#3", "Hello#2", "Hello#1"])


async def test_lost_and_ephemeral_agents_are_removed(tmp_path: Path) -> None:
    async with a_master(tmp_path, heartbeat=0.05, lease=0.2, lost_agents_kept=0.0) as api:
        async with an_agent(api):
            pass
        await until_said(agents_of, api, ["lost"])
        await keep(api)  # setting the retention starts a check at once, instead of within a minute
        await until_said(agents_of, api, [])
        async with an_agent(api, is_ephemeral=True) as (agent, _):
            await agent.send(wire.Leaving())
            assert await agents_of(api) == ["up"]
        await until_said(agents_of, api, [])
        # Also removed from memory.
        await until(lambda: not api.master.context.sessions._last_heard)  # type: ignore[attr-defined]


async def test_credential_of_an_absent_agent_is_eventually_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):

        async def known(_: Api) -> list[str]:
            async with api.master.context.replica.reader.single() as snapshot:  # type: ignore[attr-defined]
                return [row["agent_id"] for row in await snapshot.rows("SELECT agent_id FROM agent_credential")]

        for agent_id in (agent.id, "gone"):
            await join(api, agent_id)
        await keep(api)
        assert sorted(await known(api)) == sorted([agent.id, "gone"])
        monkeypatch.setattr(limits, "CREDENTIAL_KEPT_MS", -10_000)
        monkeypatch.setattr(limits, "INVITATIONS_MAX", 1)
        await api.call("POST", "/api/v1/agents/invitations")  # evicts the other join tokens
        await keep(api)
        await until_said(known, api, [agent.id])


async def join(api: Api, agent_id: str) -> None:
    _, made = await api.call("POST", "/api/v1/agents/invitations")
    body = {"invitation": parse_join_token(made["line"]).secret, "agent_id": agent_id, "digest": digest_of(agent_id)}
    async with api.session.post(api.url + JOIN_PATH, json=body, headers=proof(body["invitation"])) as answer:
        assert answer.status == 204


def proof(invitation: str) -> dict[str, str]:
    return {PROOF: proof_of(digest_of(TOKEN), invitation)}


async def test_needed_runs_beyond_the_limits_are_not_read_at_every_check(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pistage.master.agents.cleanup._HELD_PER_CHECK", 0.001)
    async with a_master(tmp_path) as api, an_agent(api) as (agent, _):
        failed = await failed_chain(api, agent)
        _, again = await retry(api, failed["id"], {"failed": True})
        await work(agent, b"built\n")
        await work(agent, b"shipped\n")
        await api.ended(again["id"])
        cleanup = api.master.context.cleanup  # type: ignore[attr-defined]
        await keep(api, "Chain", history_runs_max=1)
        await until(lambda: bool(cleanup._skip_until))
        monkeypatch.delattr("pistage.master.state.queries.retention_queries.oldest_runs")
        await cleanup._remove_runs()
        assert await names_of(api) == ["Chain#2", "Chain#1"]
