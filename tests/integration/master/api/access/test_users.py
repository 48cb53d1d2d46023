"""The users and project members API of a real master: permissions, repeated requests, invitation links, and the effects
of removing a user.
"""

import json
from pathlib import Path
from typing import Any

from pistage.core.access import Role, UserKind
from pistage.core.commands import SyncSsoUser
from tests.support.master.api.browsers import SESSION, a_browser, log_in
from tests.support.master.fakes import Api, a_master
from tests.support.master.invited import INVITATIONS, a_line, join
from tests.support.master.people import a_project, a_token, a_user, propose

USERS, MEMBERS = "/api/v1/users", "/api/v1/members"


async def listed(api: Api, path: str) -> dict[str, Any]:
    status, page = await api.call("GET", path)
    assert status == 200, page
    return {one["name"]: one for one in page["items"]}


async def invite(api: Api, name: str) -> str:
    """Create an invitation link for the user, and return its code."""
    status, link = await api.call("POST", f"{USERS}/{name}/invitation")
    assert status == 201, link
    return str(link["url"].partition("/login#")[2])


async def test_user_list_is_paginated_and_shows_roles_and_creator(api: Api) -> None:
    root = await a_user(api, "root", is_operator=True)
    assert (await root.call("PUT", f"{USERS}/ci", json={"kind": "service"}))[0] == 201
    await root.call("PUT", f"{MEMBERS}/ci", json={"role": "runner"})
    _, first = await root.call("GET", f"{USERS}?limit=1")
    (ci,) = first["items"]
    assert (ci["name"], ci["kind"], ci["owner"], ci["roles"]) == ("ci", "service", "root", {"default": "runner"})
    _, second = await root.call("GET", f"{USERS}?limit=1&cursor={first['next']}")
    assert ([(one["name"], one["is_operator"]) for one in second["items"]], second["next"]) == ([("root", True)], None)


async def test_existing_user_name_is_rejected_unless_request_is_a_repeat(api: Api) -> None:
    once = {"headers": {"Idempotency-Key": "one"}}
    first = await api.call("PUT", f"{USERS}/ada", **once)
    assert first[0] == 201
    assert await api.call("PUT", f"{USERS}/ada", **once) == first
    others = [{}, {"headers": {"Idempotency-Key": "two"}}, once | {"json": {"is_operator": True}}]
    for given in [*others, once | {"json": {"password": "a long enough password"}}]:
        assert (await api.call("PUT", f"{USERS}/ada", **given))[0] == 409, given
    assert (await listed(api, USERS))["ada"] == first[1]
    assert (await api.call("PUT", f"{USERS}/bob"))[0] == 201
    assert (await api.call("PUT", f"{USERS}/bob"))[0] == 409


async def test_invalid_user_name_or_body_is_rejected(api: Api) -> None:
    for name in ("cluster", "local", "anonymous", "Ada", "a%20b", "a%0Ab", "%D0%B0da", "a" * 65):
        assert (await api.call("PUT", f"{USERS}/{name}"))[0] == 422, name
    for body in (
        {"kind": "sso"},
        {"operator": True},
        {"is_operator": "no"},
        {"password": "short"},
        {"kind": "service", "password": "a long enough password"},
    ):
        assert (await api.call("PUT", f"{USERS}/ada", json=body))[0] == 422, body
    assert (await api.call("PUT", f"{USERS}/ada?kind=service"))[0] == 400
    assert await listed(api, USERS) == {}


async def test_initial_password_works_and_is_not_stored_in_plain_text(api: Api, tmp_path: Path) -> None:
    password = "a long enough password"
    _, added = await api.call("PUT", f"{USERS}/ada", json={"password": password})
    assert added["has_password"]
    assert "argon2" not in json.dumps(await listed(api, USERS))
    async with a_browser(api.url) as browser:
        assert (await log_in(browser, user="ada", password=password))["owner"] == "ada"
    assert not any(password.encode() in file.read_bytes() for file in tmp_path.glob("*.db*"))


async def test_managing_users_requires_an_unrestricted_administrator_token(api: Api) -> None:
    admin = await a_user(api, "ada", default="admin")
    await a_user(api, "root", is_operator=True)
    narrowed = [await a_token(api, "root", project="default"), await a_token(api, "root", role="admin")]
    for caller in (admin, *narrowed):
        for method, path in (
            ("GET", ""),
            ("PUT", "/eve"),
            ("DELETE", "/root"),
            ("PUT", "/ada/operator"),
            ("DELETE", "/root/operator"),
            ("POST", "/root/invitation"),
        ):
            assert (await caller.call(method, USERS + path))[0] == 403, (method, path)


async def test_operator_role_changes_take_effect_immediately(api: Api) -> None:
    ada = await a_user(api, "ada")
    assert (await api.call("PUT", f"{USERS}/ada/operator", json={"is_operator": False}))[0] == 422
    assert (await ada.call("GET", USERS))[0] == 403
    assert (await api.call("PUT", f"{USERS}/ada/operator"))[1]["is_operator"]
    assert (await ada.call("GET", USERS))[0] == 200
    assert not (await api.call("DELETE", f"{USERS}/ada/operator"))[1]["is_operator"]
    assert (await ada.call("GET", USERS))[0] == 403
    assert (await api.call("PUT", f"{USERS}/nobody/operator"))[0] == 404


async def test_only_the_latest_invitation_works_and_only_once(api: Api) -> None:
    await api.call("PUT", f"{USERS}/ada")
    first, second = await invite(api, "ada"), await invite(api, "ada")
    async with a_browser(api.url) as browser:
        assert (await browser.call("POST", SESSION, json={"code": first}))[0] == 401
        assert (await log_in(browser, code=second))["owner"] == "ada"
        assert (await browser.call("POST", SESSION, json={"code": second}))[0] == 401


async def test_only_local_users_can_be_invited(api: Api) -> None:
    await a_user(api, "ci", kind=UserKind.SERVICE)
    await a_user(api, "sam", kind=UserKind.SSO)
    for name, status in {"ci": 409, "sam": 409, "nobody": 404, "cluster": 404}.items():
        assert (await api.call("POST", f"{USERS}/{name}/invitation"))[0] == status, name


async def test_invitations_from_a_former_administrator_stop_working(api: Api) -> None:
    await api.call("PUT", f"{USERS}/ada")
    for name, ending in (("gone", f"{USERS}/gone"), ("lowered", f"{USERS}/lowered/operator")):
        code = await invite(await a_user(api, name, is_operator=True), "ada")
        await api.call("DELETE", ending)
        async with a_browser(api.url) as browser:
            assert (await browser.call("POST", SESSION, json={"code": code}))[0] == 401, name


async def test_recreated_user_inherits_no_roles_or_credentials(api: Api) -> None:
    ada = await a_user(api, "ada", is_operator=True, default="admin")
    code, line = await invite(api, "ada"), await a_line(ada)
    assert (await api.call("DELETE", f"{USERS}/ada"))[0] == 204
    _, again = await api.call("PUT", f"{USERS}/ada", json={"is_operator": True})
    assert again["roles"] == {}
    assert (await ada.call("GET", SESSION))[0] == 401
    assert await join(api, line, "a" * 26) == 401
    async with a_browser(api.url) as browser:
        assert (await browser.call("POST", SESSION, json={"code": code}))[0] == 401


async def test_join_tokens_stop_working_when_their_creator_loses_access(api: Api) -> None:
    makers = {name: await a_user(api, name, is_operator=True) for name in ("gone", "lowered", "revoked", "stays")}
    lines = {name: await a_line(maker) for name, maker in makers.items()}
    await api.call("DELETE", f"{USERS}/gone")
    await api.call("DELETE", f"{USERS}/lowered/operator")
    await api.call("DELETE", f"/api/v1/tokens/{makers['revoked'].token_id}")
    (left,) = (await api.call("GET", INVITATIONS))[1]["items"]
    assert (left["owner"], left["ends_with_token"]) == ("stays", makers["stays"].token_id)
    joined = {name: await join(api, line, name.ljust(26, "0")) for name, line in lines.items()}
    assert joined == {"gone": 401, "lowered": 401, "revoked": 401, "stays": 204}


async def test_admin_manages_members_only_in_own_project(api: Api) -> None:
    await a_project(api, "data")
    ada, bob = await a_user(api, "ada", data="admin", default="editor"), await a_user(api, "bob")
    in_data = f"{MEMBERS}/bob?project=data"
    for role in ("editor", "viewer"):
        assert (await ada.call("PUT", in_data, json={"role": role}))[1]["role"] == role
    roles = {name: one["role"] for name, one in (await listed(bob, f"{MEMBERS}?project=data")).items()}
    assert roles == {"ada": "admin", "bob": "viewer"}
    assert (await bob.call("GET", MEMBERS))[0] == 404
    assert (await bob.call("PUT", in_data, json={"role": "admin"}))[0] == 403
    assert (await ada.call("PUT", f"{MEMBERS}/ada", json={"role": "admin"}))[0] == 403
    for body in ({"role": "operator"}, {"role": "admin", "project": "default"}, {}):
        assert (await ada.call("PUT", in_data, json=body))[0] == 422, body
    assert (await ada.call("PUT", f"{MEMBERS}/anonymous?project=data", json={"role": "viewer"}))[0] == 404
    assert [(await ada.call("DELETE", in_data))[0] for _ in range(2)] == [204, 404]
    assert (await bob.call("GET", f"{MEMBERS}?project=data"))[0] == 404


async def sign_on(api: Api, *, is_operator: bool) -> None:
    """Simulate a single sign-on of the user sam, whose group grants the runner role."""
    given = {"groups": ("ops",), "roles": {"default": Role.RUNNER}, "is_operator": is_operator}
    await propose(api, SyncSsoUser(subject="issuer 1", name="sam", **given))


async def test_role_from_an_sso_group_cannot_be_removed_through_the_api(api: Api) -> None:
    await sign_on(api, is_operator=True)
    for path in (f"{MEMBERS}/sam", f"{USERS}/sam/operator"):
        status, problem = await api.call("DELETE", path)
        assert status == 409
        assert "through an SSO group" in problem["detail"]
    for by_hand, holds in {"viewer": ("runner", True), "editor": ("editor", False)}.items():
        _, member = await api.call("PUT", f"{MEMBERS}/sam", json={"role": by_hand})
        assert (member["role"], member["is_by_group"]) == holds
        assert await listed(api, MEMBERS) == {"sam": member}
        assert (await listed(api, USERS))["sam"]["roles"] == {"default": holds[0]}
    status, left = await api.call("DELETE", f"{MEMBERS}/sam")
    assert (status, left["role"], left["is_by_group"]) == (200, "runner", True)


async def test_join_tokens_stop_working_when_sso_demotes_their_creator(api: Api) -> None:
    await sign_on(api, is_operator=True)
    line = await a_line(await a_token(api, "sam"))
    await sign_on(api, is_operator=False)
    assert await join(api, line, "a" * 26) == 401


async def test_invitation_is_the_console_url_if_logins_are_disabled(tmp_path: Path) -> None:
    async with a_master(tmp_path, token=None) as api:
        await api.call("PUT", f"{USERS}/ada")
        assert await api.call("POST", f"{USERS}/ada/invitation") == (200, {"url": f"{api.url}/", "expires_at": None})
        assert (await api.call("GET", "/api/v1/tokens"))[1]["items"] == []
