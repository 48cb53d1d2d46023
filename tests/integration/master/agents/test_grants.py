"""Tests of join tokens, with which agents register with a real master.

A token determines the name and labels that an agent may have, and can be listed, revoked and invalidated. The cluster
token is the shared credential with which agents can also connect.
"""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from pistage import wire
from pistage.core.commands import AdmitAgent, versions
from pistage.wire.invitations import digest_of, parse_join_token
from tests.support.master.agents.states import until_adopted
from tests.support.master.api.browsers import SESSION, a_browser, log_in
from tests.support.master.fakes import TOKEN, Api, FakeAgent, a_master, an_info
from tests.support.master.join_tokens import INVITATIONS, a_line, connected, join, shown

FOUND = {"os": "linux", "arch": "arm64", "runtime": "host", "gpu": "true", "gpu_vendor": "amd"}


async def registered(api: Api, agent_id: str, name: str = "fake", secret: str = "", **labels: str) -> tuple[str, Any]:
    """Connect an agent that claims `name` and `labels`, and return the name and labels that the master gives it."""
    async with shown(api, secret or agent_id) as own, connected(own, agent_id, name, labels=labels) as (_, welcome):
        (listed,) = [one for one in (await api.call("GET", "/api/v1/agents"))[1]["items"] if one["id"] == agent_id]
        assert welcome.name == listed["name"]
        return listed["name"], listed["labels"]


async def listed(api: Api, query: str = "") -> dict[str, Any]:
    return {one["id"]: one for one in (await api.call("GET", INVITATIONS + query))[1]["items"]}


async def test_agent_gets_only_granted_and_detected_labels(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        await join(api, await a_line(api), "plain")
        await join(api, await a_line(api, name="deploy", labels={"zone": "dev", "arch": "amd64"}), "granted")
        claims = FOUND | {"zone": "prod", "host": "prod-1"}
        assert await registered(api, "plain", "laptop", **claims) == ("laptop", FOUND)
        assert await registered(api, "granted", **claims) == ("deploy", FOUND | {"zone": "dev", "arch": "amd64"})
        assert await registered(api, "trusted", "any", TOKEN, **claims) == ("any", claims)
        async with shown(api, "plain") as own, connected(own, "plain", labels=claims) as (_, welcome):
            assert "does not grant the labels zone=prod, so" in welcome.note


async def test_join_token_grants_apply_without_a_cluster_token(tmp_path: Path) -> None:
    async with a_master(tmp_path, token=None) as api:
        await join(api, await a_line(api, name="deploy", labels={"zone": "dev"}), "a")
        assert await registered(api, "a", zone="prod") == ("deploy", {"zone": "dev"})


async def test_join_token_with_invalid_labels_or_name_is_rejected(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        for grant in ({"labels": {"a b": "c"}}, {"labels": {"a": ""}}, {"labels": {"a": 1}}, {"name": "a\nb"}):
            status, said = await api.call("POST", INVITATIONS, json=grant)
            assert (status, said["detail"].startswith(next(iter(grant)))) == (422, True)


async def test_joining_agent_cannot_take_another_agents_name(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        line = await a_line(api, agents=9)
        await a_line(api, name="promised")
        await registered(api, "trusted", "prod", TOKEN)
        await join(api, line, "first")
        assert (await registered(api, "first", "mine"))[0] == "mine"
        assert (await api.call("DELETE", "/api/v1/agents/first?force=1"))[0] == 200
        for number, taken in enumerate(("prod", "trusted", "mine", "first", "promised")):
            await join(api, line, f"00000{number}")
            assert (await registered(api, f"00000{number}", taken))[0] == f"{taken}-00000{number}"
        await join(api, line, "x000000")
        assert (await registered(api, "x000000", "prod"))[0] == "x000000"
        assert (await registered(api, "first", "another"))[0] == "mine"
        assert await join(api, line, "prod") == 409  # another agent's name cannot be used as an ID either


async def test_agents_sharing_a_join_token_get_unique_names(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        line = await a_line(api, agents=3, name="spot")
        assert [await join(api, line, agent_id) for agent_id in "abc"] == [204] * 3
        names = {name for name, _ in await asyncio.gather(*(registered(api, agent_id) for agent_id in "abc"))}
        assert len(names) == 3 and "spot" in names and names < {"spot", "spot-a", "spot-b", "spot-c"}


async def test_agent_id_takes_precedence_over_another_agents_name(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        await join(api, await a_line(api), "b")
        await registered(api, "b")
        await registered(api, "a", "b", TOKEN)
        assert await api.call("POST", "/api/v1/agents/b/revoke") == (200, {"id": "b", "name": "fake"})


async def test_cluster_token_cannot_claim_the_id_of_a_joined_agent(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        await join(api, await a_line(api), "a")
        for _ in ("admitted", "revoked"):
            async with connected(api, "a") as (_, answer):
                assert isinstance(answer, wire.Goodbye) and answer.is_taken
            await api.call("POST", "/api/v1/agents/a/revoke")


async def test_reused_id_of_a_revoked_agent_inherits_no_tasks_or_labels(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        await join(api, await a_line(api, labels={"zone": "prod"}), "a")
        async with shown(api, "a") as own, connected(own, "a") as (agent, _):
            await api.submit()
            await agent.receive(wire.Assign)
        await api.call("POST", "/api/v1/agents/a/revoke")
        line = await a_line(api)
        assert await join(api, line, "a", "next") == 503
        await api.call("DELETE", "/api/v1/agents/a?force=1")
        assert await join(api, line, "a", "next") == 204
        assert await registered(api, "a", "new", "next", zone="prod") == ("new", {})


async def test_agent_revoked_during_its_handshake_gets_no_session(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        await join(api, await a_line(api), "a")
        async with shown(api, "a") as own, own.session.ws_connect(api.url + "/agent/v1/session") as socket:
            await api.call("POST", "/api/v1/agents/a/revoke")
            agent = FakeAgent(socket, "a")
            await agent.send(wire.Hello(info=an_info("a")))
            assert "was revoked" in (await agent.receive(wire.Goodbye)).reason


async def test_agents_joined_before_an_upgrade_cannot_gain_labels(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    had = ("old", {"zone": "dev", "host": "h"})
    with monkeypatch.context() as older:
        older.setattr(versions, "NEWEST", 3)
        async with a_master(tmp_path) as api:
            line = await a_line(api, agents=9)
            await registered(api, "a", "old", TOKEN, **had[1])  # as older masters do: with every label it claims
            replica = api.master.context.replica  # type: ignore[attr-defined]
            invitation = digest_of(parse_join_token(line["line"]).secret)
            await replica.propose(AdmitAgent(invitation=invitation, digest=digest_of("a"), agent_id="a"))
            assert await registered(api, "a", "new", zone="prod", ssd="true") == had  # during the upgrade
    async with a_master(tmp_path) as api:
        await until_adopted(api)
        await api.call("DELETE", "/api/v1/agents/a?force=1")
        assert await registered(api, "a", "new", zone="prod", ssd="true") == had
        assert await join(api, line, "b") == 204
        assert await registered(api, "b", "new", zone="prod") == ("new", {})
    async with a_master(tmp_path, token="another") as api:
        assert await join(api, line, "c") == 401


async def test_join_token_can_be_revoked_with_or_without_its_agents(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        line, other = await a_line(api, agents=3, name="n", labels={"zone": "dev"}), await a_line(api, agents=2)
        await join(api, line, "a")
        await join(api, other, "b")
        assert (await listed(api))[line["id"]] == {
            "id": line["id"],
            "is_open": True,
            "owner": "cluster",
            "expires_at": line["expires_at"],
            "agents": 3,
            "agents_left": 2,
            "is_once": False,
            "ends_with_session": False,
            "ends_with_token": None,
            "name": "n",
            "labels": {"zone": "dev"},
            "projects": None,
            "joined": [{"id": "a", "name": "a"}],
        }
        assert await api.call("DELETE", f"{INVITATIONS}/{line['id']}") == (200, {"id": line["id"], "revoked": []})
        assert (await join(api, line, "c"), list(await listed(api))) == (401, [other["id"]])
        async with shown(api, "a") as own, connected(own, "a") as (agent, _):
            assert (await listed(api, "?all=1"))[line["id"]]["joined"] == [{"id": "a", "name": "n"}]
            assert (await api.call("DELETE", f"{INVITATIONS}/{line['id']}?agents=1"))[1]["revoked"] == ["a"]
            await agent.socket.receive()
            assert agent.socket.closed and (await own.call("GET", "/agent/v1/session"))[0] == 403
        assert list(await listed(api, "?all=1")) == [other["id"]]
        assert (await api.call("DELETE", f"{INVITATIONS}/nothing"))[0] == 404


async def test_logout_invalidates_the_sessions_join_tokens_but_not_agents(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, a_browser(api.url) as browser, a_browser(api.url) as another:
        await log_in(browser, token=TOKEN)
        await log_in(another, token=TOKEN)
        line, *others = [await a_line(maker, agents=2) for maker in (browser, another, api)]
        assert await join(api, line, "a") == 204
        await browser.call("DELETE", SESSION)
        assert await join(api, line, "b") == 401
        assert set(await listed(api)) == {other["id"] for other in others}
        assert await registered(api, "a") == ("fake", {})


async def test_new_cluster_token_invalidates_join_tokens_but_not_agents(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, a_browser(api.url) as browser:
        await log_in(browser, token=TOKEN)
        lines = [await a_line(maker, agents=2) for maker in (api, browser)]
        await join(api, lines[0], "a")
    async with a_master(tmp_path, token="another") as api:
        assert [await join(api, line, "b") for line in lines] == [401, 401]
        assert (await listed(api), list(await listed(api, "?all=1"))) == ({}, [lines[0]["id"]])
        assert await registered(api, "a") == ("fake", {})
