"""Tests of the API with which agents register with a real master using a join token ("invitation" in identifiers).

Each agent gets a credential of its own, which is valid only for its own task attempts and can be revoked.
"""

from pathlib import Path
from typing import Any

import pytest

from pistage import wire
from pistage.core import commands as c
from pistage.core import limits
from pistage.core.features import Feature
from pistage.master.secrets.cluster_key import make_key_file
from pistage.wire.invitations import JOIN_PATH, PROOF, digest_of, parse_join_token, proof_of
from pistage.wire.secrets import RegistryLoginRequest, SecretsRequest
from pistage.wire.stored_files import CacheRequest, UploadRequest, pack_fields
from tests.support.master.fakes import TOKEN, Api, a_master, an_agent


async def test_agent_can_repeat_its_join_after_the_join_token_is_discarded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with a_master(tmp_path) as api:

        async def join(secret: str) -> int:
            body = {"invitation": invitation, "agent_id": "a", "digest": digest_of(secret)}
            async with api.session.post(api.url + JOIN_PATH, json=body) as answer:
                return answer.status

        _, made = await api.call("POST", "/api/v1/agents/invitations")
        invitation = parse_join_token(made["line"]).secret
        assert await join("mine") == 204
        monkeypatch.setattr(limits, "INVITATIONS_MAX", 1)
        await api.call("POST", "/api/v1/agents/invitations")  # evicts the first join token
        assert await join("mine") == 204
        assert await join("another") == 401


async def test_unlisted_agent_can_be_revoked_by_id(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        _, made = await api.call("POST", "/api/v1/agents/invitations")
        body = {"invitation": parse_join_token(made["line"]).secret, "agent_id": "a", "digest": digest_of("mine")}
        async with api.session.post(api.url + JOIN_PATH, json=body) as answer:
            assert answer.status == 204
        assert (await api.call("POST", "/api/v1/agents/b/revoke"))[0] == 404
        status, said = await api.call("POST", "/api/v1/agents/a/revoke")
        assert status == 200, said
        async with api.session.post(
            f"{api.url}/agent/v1/blocks/missing", headers={"Authorization": "Bearer mine"}
        ) as answer:
            assert answer.status == 403


async def invited(api: Api, agent_id: str, secret: str, former: str = "") -> int:
    """Join an agent with a new join token, and return the response status."""
    _, made = await api.call("POST", "/api/v1/agents/invitations")
    invitation = parse_join_token(made["line"]).secret
    body = {"invitation": invitation, "agent_id": agent_id, "digest": digest_of(secret)}
    headers = {"Authorization": "", PROOF: proof_of(digest_of(former), invitation)} if former else {}
    async with api.session.post(api.url + JOIN_PATH, json=body, headers=headers) as answer:
        return answer.status


async def test_joining_agent_cannot_take_another_agents_id(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        assert await invited(api, "a", "mine") == 204
        assert [await invited(api, "a", "theirs", former) for former in ("", "theirs")] == [409, 409]
        assert await invited(api, "a", "my next", "mine") == 204
        async with an_agent(api) as (agent, _):
            pass
        assert await invited(api, agent.id, "theirs") == 409
        assert await invited(api, agent.id, "its own", TOKEN) == 204


async def test_agent_can_make_requests_only_for_its_own_attempts(tmp_path: Path) -> None:
    make_key_file(tmp_path / "key")
    async with a_master(tmp_path / "m", cluster_key_file=tmp_path / "key") as api:
        await api.call("PUT", "/api/v1/secrets/token", json={"value": "hunter2"})
        await api.call("PUT", "/api/v1/registries/docker.io", json={"username": "u", "password": "p"})
        async with an_agent(api, features=tuple(Feature)) as (agent, _):
            await api.submit("name: a\nimage: busybox\nrun: x\nsecrets: {TOKEN: token}\ncache: {key: k, paths: [c]}\n")
            assign = await agent.receive(wire.Assign)
            attempt: dict[str, Any] = {"attempt_id": assign.attempt_id, "fence": assign.fence}
            await agent.accept(assign)
            await agent.report(c.CacheStored(**attempt, at=1, key="k", files_hash="", bundle="b", files=1, size=1))
            asked = {
                "uploads": UploadRequest(**attempt, artifact="x", files=1, size=1),
                "caches/find": CacheRequest(**attempt, key="k", files_hash=""),
                "secrets": SecretsRequest(**attempt, incarnation="i1"),
                "registries": RegistryLoginRequest(**attempt, incarnation="i1", registry="docker.io"),
            }

            async def answers(secret: str) -> dict[str, int]:
                headers, given = {"Authorization": f"Bearer {secret}"}, {}
                for path, body in asked.items():
                    async with api.session.post(
                        f"{api.url}/agent/v1/{path}", data=pack_fields(body), headers=headers
                    ) as answer:
                        given[path] = answer.status
                return given

            assert await invited(api, "another", "theirs") == 204
            assert await answers("theirs") == dict.fromkeys(asked, 412)
            assert await invited(api, agent.id, "its own", TOKEN) == 204
            assert {status // 100 for status in (await answers("its own")).values()} == {2}
            assert {status // 100 for status in (await answers(TOKEN)).values()} == {2}
