"""Authorization on a real master: the permissions that a token grants, and how quickly changes to them take effect."""

import asyncio
import traceback
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import aiohttp
import pytest

from pistage.core import commands as c
from pistage.core.access import Role
from pistage.master.state.database import Reader
from pistage.master.web import http
from tests.support.master.api.browsers import SESSION, a_browser, log_in
from tests.support.master.fakes import TOKEN, Api, a_master
from tests.support.master.users import a_project, a_token, a_user, propose

RUNS = "/api/v1/runs"
HELLO = b"run: echo hello"


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Api]:
    async with a_master(tmp_path) as api:
        await a_project(api, "shop")
        yield api


async def roles(api: Api) -> dict[str, str]:
    status, session = await api.call("GET", SESSION)
    assert status == 200, session
    return {one["name"]: one["role"] for one in session["projects"]} | (
        {"": "operator"} if session["is_operator"] else {}
    )


async def test_token_permissions_are_limited_by_its_scope_and_its_user(api: Api) -> None:
    ada = await a_user(api, "ada", default="viewer", shop="admin")
    root = await a_user(api, "root", is_operator=True)
    assert await roles(ada) == {"default": "viewer", "shop": "admin"}
    assert await roles(await a_token(api, "ada", project="shop")) == {"shop": "admin"}
    assert await roles(await a_token(api, "ada", role="runner")) == {"default": "viewer", "shop": "runner"}
    assert await roles(root) == {"": "operator", "default": "admin", "shop": "admin"}
    assert await roles(await a_token(api, "root", project="shop")) == {"shop": "admin"}
    assert await roles(await a_token(api, "root", role="admin")) == {"default": "admin", "shop": "admin"}


async def test_project_scoped_token_selects_its_project_by_default(api: Api) -> None:
    await a_user(api, "ada", default="editor", shop="editor")
    ada = await a_token(api, "ada", project="shop")
    run = await ada.submit()
    assert (run["project"], run["owner"]) == ("shop", "ada")
    assert (await ada.call("GET", f"{RUNS}?project=default"))[0] == 404


async def test_hidden_project_is_indistinguishable_from_a_missing_one(api: Api) -> None:
    ada = await a_user(api, "ada", default="admin")
    hidden = await ada.call("GET", f"{RUNS}?project=shop")
    await propose(api, c.RemoveProject(name="shop"))
    assert hidden == await ada.call("GET", f"{RUNS}?project=shop")
    assert hidden[0] == 404
    assert hidden[1]["hint"].startswith("your projects: default; select one with --project, PISTAGE_PROJECT")


async def test_403_hint_names_the_missing_role(api: Api) -> None:
    ada = await a_user(api, "ada", default="viewer")
    status, refusal = await ada.call("POST", RUNS, data=HELLO)
    assert status == 403
    assert refusal["hint"] == "an admin can grant it: pistage member add ada --role runner --project default"


async def test_expired_token_is_rejected_as_expired(api: Api) -> None:
    await a_user(api, "ada", default="viewer")
    status, refusal = await (await a_token(api, "ada", age_ms=-60_000)).call("GET", RUNS)
    assert (status, refusal["detail"]) == (401, "this token has expired")


async def test_recreated_user_inherits_no_tokens_or_roles(api: Api) -> None:
    first = await a_user(api, "ada", default="admin")
    await propose(api, c.RemoveUser(name="ada"))
    second = await a_user(api, "ada")
    assert (await first.call("GET", SESSION))[0] == 401
    assert await roles(second) == {}


def not_for_requests(real: Callable[..., object]) -> Callable[..., object]:
    """Wrap `real` so that a call from a request handler fails. The master's background tasks can still call it."""

    def guarded(*args: object, **kwargs: object) -> object:
        assert not any("aiohttp" in frame.filename for frame in traceback.extract_stack())
        return real(*args, **kwargs)

    return guarded


async def test_authorizing_a_request_does_not_access_the_database(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    ada = await a_user(api, "ada", default="viewer")
    async with a_browser(api.url) as browser:
        await log_in(browser, token=TOKEN)
        replica = api.master.context.replica
        with monkeypatch.context() as patch:
            for owner, name in ((replica, "propose"), (Reader, "single"), (Reader, "snapshot")):
                patch.setattr(owner, name, not_for_requests(getattr(owner, name)))
            assert [(await one.call("GET", SESSION))[0] for one in (ada, browser)] == [200, 200]


async def test_last_use_of_a_token_is_stored_with_the_next_usage_report(api: Api) -> None:
    ada, unused = await a_user(api, "ada"), await a_token(api, "ada")
    await ada.call("GET", SESSION)
    context = api.master.context
    await context.logins.report()
    is_used = {token.id: token.used_at is not None for token in context.directory.tokens.values()}
    assert is_used == {ada.token_id: True, unused.token_id: False}


@pytest.mark.parametrize(("change", "status"), [("token", 401), ("user", 401), ("member", 404), ("role", 200)])
async def test_log_stream_is_closed_when_the_user_loses_permissions(api: Api, change: str, status: int) -> None:
    ada, bob = await a_user(api, "ada", default="editor"), await a_user(api, "bob", default="viewer")
    run = await ada.submit()
    path = f"{RUNS}/{run['id']}/logs?follow=1"
    commands = {
        "token": c.RevokeToken(id=ada.token_id),
        "user": c.RemoveUser(name="ada"),
        "member": c.RemoveMember(project="default", user="ada"),
        "role": c.PutMember(project="default", user="ada", role=Role.VIEWER, owner="cluster"),
    }
    async with asyncio.timeout(120), ada.get(path) as hers, bob.get(path) as his:
        await propose(api, commands[change])
        with pytest.raises(aiohttp.ClientPayloadError):
            await hers.read()
        assert (await ada.call("GET", f"{RUNS}/{run['id']}"))[0] == status
        await api.call("POST", f"{RUNS}/{run['id']}/cancel")
        await his.read()


async def test_write_is_rejected_if_the_user_is_removed_while_sending_the_body(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    root = await a_user(api, "root", is_operator=True)
    is_admitted, read_body = asyncio.Event(), http.read_body
    monkeypatch.setattr(http, "read_body", lambda *given, **more: is_admitted.set() or read_body(*given, **more))

    async def late_body() -> AsyncIterator[bytes]:
        yield b" "
        await is_admitted.wait()
        await propose(api, c.RemoveUser(name="root"))
        yield b'{"is_operator": true}'

    assert (await root.call("PUT", "/api/v1/users/heir", data=late_body()))[0] == 401
    assert not api.master.context.directory.accounts


async def test_revoked_cluster_token_works_only_for_agents_until_replaced(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, a_browser(api.url) as browser:
        await log_in(browser, token=TOKEN)
        await propose(api, c.RevokeClusterToken(digest=api.master.context.gate.cluster_token_digest))
        assert [(await one.call("GET", RUNS))[0] for one in (api, browser)] == [401, 401]
        assert (await api.call("GET", "/agent/v1/nothing"))[0] == 404
    for token, status in ((TOKEN, 401), ("another-token-of-tests", 200)):
        async with a_master(tmp_path, token=token) as api:
            assert (await api.call("GET", RUNS))[0] == status
