"""Single sign-on with a fake OIDC provider: how provider accounts map to users, and how groups grant roles."""

from pathlib import Path
from typing import Any

import pytest

from pistage.core import commands as c
from pistage.core import limits
from pistage.core.access import Role, UserKind
from tests.support import program
from tests.support.master.api.browsers import SESSION, a_browser
from tests.support.master.fakes import TOKEN, Api
from tests.support.master.sso.fake_provider import FakeProvider
from tests.support.master.sso.logins import a_master_for, log_in, roles_in
from tests.support.master.users import a_token, a_user, propose


async def log_in_as(provider: FakeProvider, browser: Api, **claims: Any) -> dict[str, Any]:
    """Update the provider's user with `claims` and log in. Return the session or the error response."""
    provider.user |= claims
    return dict((await log_in(browser))[1])


async def test_each_login_updates_group_roles_for_sessions_and_tokens(
    api: Api, provider: FakeProvider, browser: Api
) -> None:
    session = await log_in_as(provider, browser, groups=["shop:developers", "shop", "other"])
    assert (session["owner"], session["kind"], session["is_operator"]) == ("ada", "sso", False)
    assert roles_in(session) == {"default": "editor", "lab": "runner"}
    account = api.master.context.directory.accounts["ada"]
    assert (account.groups, "gone" in account.roles) == (("other", "shop", "shop:developers"), False)
    token = await a_token(api, "ada")
    assert (await log_in_as(provider, browser, groups=["shop:owners"]))["is_operator"]
    session = await log_in_as(provider, browser, groups=["shop"])
    assert (session["is_operator"], roles_in(session)) == (False, {"default": "viewer"})
    assert (await token.call("GET", "/api/v1/runs"))[0] == 200
    assert (await log_in_as(provider, browser, groups=[]))["status"] == 403
    assert (await token.call("GET", "/api/v1/runs"))[0] == 404
    assert roles_in((await browser.call("GET", SESSION))[1]) == {}


async def test_manually_granted_roles_survive_group_changes(api: Api, provider: FakeProvider, browser: Api) -> None:
    await log_in_as(provider, browser)
    await propose(api, c.PutMember(project="default", user="ada", role=Role.RUNNER, owner="cluster"))
    assert roles_in(await log_in_as(provider, browser, groups=["shop:developers"]))["default"] == "editor"
    assert roles_in(await log_in_as(provider, browser, groups=[])) == {"default": "runner"}
    await propose(api, c.SetOperator(name="ada", is_operator=True))
    assert (await log_in_as(provider, browser))["is_operator"]


async def test_user_without_matching_groups_gets_no_account(api: Api, provider: FakeProvider, browser: Api) -> None:
    refusal = await log_in_as(provider, browser, sub="a|1; b", groups=["Shop", "shop:", 7, ["shop"]])
    assert (refusal["status"], "(your groups: Shop, shop:)" in refusal["detail"]) == (403, True)
    assert "ask a cluster administrator" in refusal["hint"]
    assert "`pistage user add ada --sso 'a|1; b'`" in refusal["hint"]
    directory = api.master.context.directory
    assert (directory.accounts, directory.sessions) == ({}, {})


async def test_administrator_can_add_an_sso_user_by_subject(
    api: Api, provider: FakeProvider, browser: Api, tmp_path: Path
) -> None:
    environ = {"PISTAGE_SERVER": api.url, "PISTAGE_TOKEN": TOKEN, "HOME": str(tmp_path)}
    code, invitation, said = await program.call(["user", "add", "grace", "--sso", "7"], environ)
    assert (code, invitation) == (0, b""), said
    assert "give the user grace a role" in (await log_in_as(provider, browser, sub="7", groups=[]))["hint"]
    assert (await api.call("PUT", "/api/v1/members/grace", json={"role": "runner"}))[0] == 200
    assert (await log_in_as(provider, browser, sub="8", preferred_username="grace"))["status"] == 403
    session = await log_in_as(provider, browser, sub="7", preferred_username="other")
    assert (session["owner"], roles_in(session)) == ("grace", {"default": "runner"})
    for body, status in [
        ({"kind": "sso", "subject": "7"}, 409),
        ({"kind": "sso"}, 422),
        ({"subject": "9"}, 422),
        ({"kind": "sso", "subject": "9", "password": "a long enough password"}, 422),
    ]:
        assert (await api.call("PUT", "/api/v1/users/bob", json=body))[0] == status, body
    assert list(api.master.context.directory.accounts) == ["grace"]


async def test_leaving_the_administrator_group_invalidates_join_tokens(
    api: Api, provider: FakeProvider, browser: Api
) -> None:
    await log_in_as(provider, browser, groups=["shop:owners"])
    assert (await browser.call("POST", "/api/v1/agents/invitations"))[0] == 201
    await log_in_as(provider, browser, groups=["shop"])
    assert (await api.call("GET", "/api/v1/agents/invitations"))[1]["items"] == []


async def test_login_is_one_audit_row_with_the_group_roles(api: Api, provider: FakeProvider, browser: Api) -> None:
    await log_in_as(provider, browser)
    await log_in_as(provider, browser, groups=[])
    rows = (await api.call("GET", "/api/v1/audit?user=ada"))[1]["items"]
    assert [(row["action"], row["outcome"]) for row in rows] == [("login", "refused"), ("login", "done")]
    assert rows[1]["details"].items() >= {"groups": "shop", "roles": "default:viewer", "operator": False}.items()
    assert rows[1]["details"]["after.default by group.role"] == "viewer"


async def test_login_cannot_take_the_name_of_an_existing_or_removed_user(
    api: Api, provider: FakeProvider, browser: Api
) -> None:
    await a_user(api, "ada", is_operator=True)
    await a_user(api, "deploy", kind=UserKind.SERVICE, default="admin")
    await a_user(api, "bob")
    await propose(api, c.RemoveUser(name="bob"))
    for name in ("ada", "ADA", "deploy", "bob"):
        refusal = await log_in_as(provider, browser, preferred_username=name)
        assert (refusal["status"], "to another user" in refusal["detail"]) == (403, True)
        assert "`pistage user link NAME --sso 1`" in refusal["hint"]
    assert sorted(api.master.context.directory.accounts) == ["ada", "deploy"]
    assert (await api.call("POST", "/api/v1/users/ada/link", json={"subject": "1"}))[0] == 200
    assert (await log_in_as(provider, browser))["owner"] == "ada"


async def test_user_name_is_normalized_or_rejected_if_ambiguous(api: Api, provider: FakeProvider, browser: Api) -> None:
    for name in ("cluster", "李", "李2", "\u0430da", None, "b" * 99, "lead@exämple.org", "lead\uff20example.org", "--"):
        refusal = await log_in_as(provider, browser, preferred_username=name)
        assert (refusal.get("status"), "user add NAME --sso 1" in refusal["hint"]) == (403, True), name
    for name, given in {"Zoë <b>Berg": "zoe-b-berg", "Søren Weiß": "soren-weiss", "Ada@X.org": "ada@x.org"}.items():
        assert (await log_in_as(provider, browser, sub=given, preferred_username=name))["owner"] == given


async def test_verified_email_is_used_if_the_user_name_is_taken(api: Api, provider: FakeProvider, browser: Api) -> None:
    await a_user(api, "ada")
    assert (await log_in_as(provider, browser, email="al@example.org"))["status"] == 403
    assert (await log_in_as(provider, browser, email_verified=True))["owner"] == "al@example.org"
    account = {
        "provider": provider.issuer,
        "account_id": "1",
        "logins": ["ada", "al@example.org"],
        "is_sso": True,
        "is_self": False,
    }
    assert [one["accounts"] for one in (await api.call("GET", "/api/v1/users"))[1]["items"]] == [[], [account]]


async def test_unverified_email_is_not_accepted_as_a_user_name(provider: FakeProvider, tmp_path: Path) -> None:
    async with a_master_for(provider, tmp_path, name_claim="email") as api, a_browser(api.url) as browser:
        for verdict in (False, "false", None):
            refusal = await log_in_as(provider, browser, email="lead@example.org", email_verified=verdict)
            assert (refusal["status"], "has not verified" in refusal["detail"]) == (403, True)
        provider.claims = {"email": "lead@example.org", "email_verified": None}  # userinfo verifies a different address
        assert (await log_in_as(provider, browser, email="own@example.org", email_verified=True))["status"] == 403
        session = await log_in_as(provider, browser, email="lead@example.org", email_verified="true")
        assert session["owner"] == "lead@example.org"


async def test_unverified_email_is_rejected_in_another_name_claim(provider: FakeProvider, browser: Api) -> None:
    claims = {"preferred_username": "lead@example.org", "email": "Lead@example.org", "email_verified": False}
    assert "has not verified" in (await log_in_as(provider, browser, **claims))["detail"]


async def test_user_is_identified_by_issuer_and_subject(api: Api, provider: FakeProvider, browser: Api) -> None:
    former = c.AddUser(name="bob", user_kind=UserKind.SSO, subject="https://former.example.org 1", owner="cluster")
    await propose(api, former)
    assert (await log_in_as(provider, browser, sub="1"))["owner"] == "ada"
    assert (await log_in_as(provider, browser, preferred_username="bob"))["owner"] == "ada"


async def test_login_is_rejected_if_its_groups_cannot_all_be_stored(
    api: Api, provider: FakeProvider, browser: Api
) -> None:
    groups = [*(f"a{number}" for number in range(2000)), "\ud800", "a" * 201, "shop"]
    assert roles_in(await log_in_as(provider, browser, groups=groups)) == {"default": "viewer"}
    assert len(api.master.context.directory.accounts["ada"].groups) == 2001
    refusal = await log_in_as(provider, browser, groups=["shop", *(f"{number:0200}" for number in range(500))])
    assert (refusal["status"], "501 groups" in refusal["detail"]) == (403, True)


async def test_withheld_groups_are_not_treated_as_empty(provider: FakeProvider, browser: Api) -> None:
    await log_in_as(provider, browser)
    assert "not a list of strings" in (await log_in_as(provider, browser, groups={"shop": 1}))["detail"]
    del provider.user["groups"]
    assert "too many" in (await log_in_as(provider, browser, _claim_names={"groups": "src1"}))["detail"]
    assert roles_in((await browser.call("GET", SESSION))[1]) == {"default": "viewer"}
    assert "too many" in (await log_in_as(provider, browser, sub="2"))["detail"]


async def test_group_roles_and_tokens_expire_in_a_strict_project(
    api: Api, provider: FakeProvider, browser: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    await log_in_as(provider, browser, groups=["shop:developers"])
    await propose(api, c.PutProject(name="lab", is_strict=True, owner="cluster"))
    made = [
        (await api.call("POST", "/api/v1/tokens", json={"user": "ada", "project": one}))[1]
        for one in ("lab", "default")
    ]
    assert [one["ends_with_groups"] for one in made] == [True, False]
    assert made[0]["expires_at"] < made[1]["expires_at"]
    context = api.master.context
    later = context.replica.now_ms() + limits.GROUPS_AGE_MS
    monkeypatch.setattr(context.replica, "now_ms", lambda: later)
    await context.logins.report()
    await context.directory.until_current()
    assert context.directory.accounts["ada"].roles == {"default": Role.EDITOR}
