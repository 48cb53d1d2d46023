"""Container registry logins on a real master: they are stored encrypted, and given only to agents that pull an image
from that registry.
"""

import os
from pathlib import Path
from typing import Any

import pytest

from pistage import wire
from pistage.core.features import Feature
from pistage.master.secrets.cluster_key import make_key_file
from pistage.wire.secrets import REGISTRY_LOGIN_PATH, RegistryLogin, RegistryLoginRequest
from pistage.wire.stored_files import pack_fields, unpack_fields
from tests.support.master.fakes import Api, a_master, an_agent
from tests.support.master.triggers import deliveries

PASSWORD = "correct horse battery staple"
LOGIN = {"username": "ada", "password": PASSWORD}
PRIVATE = "name: Private\nimage: ghcr.io/team/tool:1\nrun: x\nretry: 0\n"


@pytest.fixture
def key(tmp_path: Path) -> dict[str, Any]:
    make_key_file(tmp_path / "key")
    return {"cluster_key_file": tmp_path / "key"}


async def keep(api: Api, host: str = "ghcr.io", **more: Any) -> dict[str, Any]:
    status, shown = await api.call("PUT", f"/api/v1/registries/{host}", json=LOGIN | more)
    assert status == 200, shown
    return dict(shown)


async def asked(api: Api, assign: wire.Assign, registry: str = "ghcr.io", **other: Any) -> tuple[str, str] | str:
    """Request a registry login for an attempt, as an agent. Return the login, or the error code."""
    given = {"attempt_id": assign.attempt_id, "fence": assign.fence, "incarnation": "i1", "registry": registry} | other
    body = pack_fields(RegistryLoginRequest(**given))
    async with api.session.post(api.url + REGISTRY_LOGIN_PATH, data=body) as answer:
        if answer.status != 200:
            return str((await answer.json())["code"])
        login = unpack_fields(RegistryLogin, await answer.read())
        return login.username, login.password


async def test_registry_password_is_encrypted_and_never_returned(tmp_path: Path, key: dict[str, Any]) -> None:
    async with a_master(tmp_path / "m", **key) as api:
        shown = await keep(api, "index.docker.io")
        assert (shown["name"], shown["username"], shown["untrusted"]) == ("docker.io", "ada", False)
        await keep(api, "registry.example.org:5000", username="bob", untrusted=True)
        _, listed = await api.call("GET", "/api/v1/registries")
        assert [(one["name"], one["username"], one["untrusted"]) for one in listed["items"]] == [
            ("docker.io", "ada", False),
            ("registry.example.org:5000", "bob", True),
        ]
        _, first = await api.call("GET", "/api/v1/registries?limit=1")
        _, second = await api.call("GET", f"/api/v1/registries?limit=1&cursor={first['next']}")
        assert first["items"] + second["items"] == listed["items"]
        assert PASSWORD not in str([shown, listed])
        assert (await api.call("GET", "/api/v1/secrets"))[1]["items"] == []
        assert (await api.call("DELETE", "/api/v1/registries/docker.io"))[0] == 204
        status, problem = await api.call("DELETE", "/api/v1/registries/docker.io")
        assert (status, problem["detail"]) == (404, "no login is stored for docker.io")
    for file in (tmp_path / "m").rglob("*"):
        assert file.is_dir() or PASSWORD.encode() not in file.read_bytes(), file
    async with a_master(tmp_path / "m") as api:  # the cluster key is lost
        _, listed = await api.call("GET", "/api/v1/registries")
        assert [(one["name"], one["username"]) for one in listed["items"]] == [("registry.example.org:5000", None)]
        assert (await api.call("DELETE", "/api/v1/registries/registry.example.org:5000"))[0] == 204
        status, problem = await api.call("PUT", "/api/v1/registries/ghcr.io", json=LOGIN)
        assert (status, problem["code"]) == (409, "conflict")


async def test_a_wrong_host_or_login_is_refused(tmp_path: Path, key: dict[str, Any]) -> None:
    async with a_master(tmp_path / "m", **key) as api:
        for host, body in (
            ("https:%2F%2Fghcr.io", LOGIN),
            ("ghcr.io%2Fteam", LOGIN),
            ("ghcr", LOGIN),
            ("ghcr.io", {"username": "ada"}),
            ("ghcr.io", LOGIN | {"username": "ada:hunter2"}),
            ("ghcr.io", LOGIN | {"password": ""}),
            ("ghcr.io", LOGIN | {"user": "ada"}),
        ):
            status, problem = await api.call("PUT", f"/api/v1/registries/{host}", json=body)
            assert (status, problem["code"]) == (422, "invalid"), (host, body)
            assert "hunter2" not in str(problem)
        assert (await api.call("GET", "/api/v1/registries"))[1]["items"] == []


async def test_agent_gets_a_login_only_for_its_live_attempt(tmp_path: Path, key: dict[str, Any]) -> None:
    async with a_master(tmp_path / "m", **key) as api, an_agent(api) as (agent, _):
        await keep(api, "quay.io")
        await api.submit(PRIVATE)
        assert (await agent.receive(wire.Assign)).registries == ()
        await keep(api)
        await api.submit(PRIVATE)
        assign = await agent.receive(wire.Assign)
        assert assign.registries == ("ghcr.io",)
        assert PASSWORD not in repr(assign)
        assert await asked(api, assign) == ("ada", PASSWORD)
        assert await asked(api, assign, "quay.io") == "forbidden"
        assert await asked(api, assign, incarnation="i2") == "stale_fence"
        assert await asked(api, assign, fence=assign.fence + 1) == "stale_fence"
        await api.call("DELETE", "/api/v1/registries/ghcr.io")
        assert await asked(api, assign) == "not_found"
        await keep(api)
        await agent.accept(assign)
        await agent.finish(assign)
        assert await asked(api, assign) == "stale_fence"


@pytest.mark.parametrize("is_fork", [False, True])
async def test_a_private_engine_gets_the_logins_that_its_run_may_use(
    is_fork: bool, tmp_path: Path, key: dict[str, Any]
) -> None:
    async with a_master(tmp_path / "m", **key) as api, an_agent(api, features=tuple(Feature)) as (agent, _):
        await keep(api, "quay.io")
        await deliveries.put(api, definition=f"{PRIVATE}docker: true\n", inputs={}, untrusted={"fork": True})
        assert (await deliveries.send(api, {"fork": is_fork}))[0] == 201
        assign = await agent.receive(wire.Assign)
        assert assign.registries == ("quay.io",)
        assert await asked(api, assign, "quay.io") == ("forbidden" if is_fork else ("ada", PASSWORD))


@pytest.mark.parametrize("features", [(), (Feature.TRUST,)])
async def test_only_a_trusted_run_is_marked_for_the_passwords_of_agents(
    features: tuple[Feature, ...], tmp_path: Path, key: dict[str, Any]
) -> None:
    async with a_master(tmp_path / "m", **key) as api, an_agent(api, features=features) as (agent, _):
        await deliveries.put(api, definition=PRIVATE, inputs={}, untrusted={"fork": True})
        for is_fork in (True, False):
            assert (await deliveries.send(api, {"fork": is_fork}))[0] == 201
            assert (await agent.receive(wire.Assign)).is_trusted == (bool(features) and not is_fork)


async def test_untrusted_run_gets_a_login_only_if_explicitly_allowed(tmp_path: Path, key: dict[str, Any]) -> None:
    async with a_master(tmp_path / "m", **key) as api, an_agent(api) as (agent, _):
        await keep(api, untrusted=True)
        await deliveries.put(api, definition=PRIVATE, inputs={}, untrusted={"fork": True})
        assert (await deliveries.send(api, {"fork": True}))[0] == 201
        assign = await agent.receive(wire.Assign)
        assert await asked(api, assign) == ("ada", PASSWORD)
        await keep(api, untrusted=False)
        assert await asked(api, assign) == "forbidden"


SOURCE = "/api/v1/registries/ghcr.io/source"
PUBLISH = "name: P\npublish: {image: 'ghcr.io/a:1', tags: 'ghcr.io/a:2'}\n"


async def test_a_login_with_a_source_is_read_for_each_use(tmp_path: Path, key: dict[str, Any]) -> None:
    (file := tmp_path / "password").write_text("the first password")
    async with (
        a_master(tmp_path / "m", secret_files=tmp_path, **key) as api,
        an_agent(api, features=(*Feature,)) as (agent, _),
    ):
        _, shown = await api.call("PUT", SOURCE, json={"username": "ada", "source": "file:password"})
        assert shown["source"] == "file:password"
        for host in ("ghcr.io", "quay.io"):
            sent = {"value": "ci:", "source": "file:password"}
            assert (await api.call("PUT", f"/api/v1/secrets/push:{host}", json=sent))[0] == 200
        await api.submit(PUBLISH)
        assign = await agent.receive(wire.Assign)
        file.write_text(PASSWORD)
        given = [await asked(api, assign, name) for name in (*assign.registries, "push:ghcr.io", "push:quay.io")]
        assert given == [("ada", PASSWORD), ("ci", PASSWORD), "forbidden"]
        file.unlink()
        assert await asked(api, assign) == "conflict", "not_found would mean that no login is needed"


async def test_only_an_allowed_helper_gives_a_login(
    tmp_path: Path, key: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    good = """printf '{"Username": "%s", "Secret": "%s"}' "$1" "$(cat)" """
    scripts = {"good": good, "other": good, "oauth": good.replace("$1", "<token>"), "bad": "echo private; exit 1"}
    for name, script in scripts.items():
        (tmp_path / f"docker-credential-{name}").write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / f"docker-credential-{name}").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    allowed = ("good", "oauth", "bad", "absent")
    async with a_master(tmp_path / "m", credential_helpers=allowed, **key) as api, an_agent(api) as (agent, _):
        reasons = {"other": "credential_helpers", "oauth": "no user name", "bad": "gave no login", "absent": "PATH"}
        for name, reason in reasons.items():
            _, problem = await api.call("PUT", SOURCE, json={"source": f"helper:{name}"})
            assert reason in str(problem) and "private" not in str(problem)
        await api.submit(PRIVATE)
        assign = await agent.receive(wire.Assign)
        for name, username in (("good", ""), ("oauth", "ada")):
            await api.call("PUT", SOURCE, json={"username": username, "source": f"helper:{name}"})
            assert await asked(api, assign) == (username or "get", "ghcr.io")
