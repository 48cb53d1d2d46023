"""Tests of the warnings that something stops when its owner's role lapses, and of taking it over."""

from typing import Any

import pytest

from pistage.core import commands as c
from pistage.core.access import Role, UserKind
from pistage.core.limits import GROUPS_AGE_MS
from pistage.master.state.timestamps import rfc3339
from tests.support.master.fakes import Api
from tests.support.master.triggers import deliveries
from tests.support.master.users import DAY_MS, UserApi, a_project, a_token, a_user, propose

NIGHT = {"definition": "name: Night\nimage: busybox\nrun: ls\n", "schedule": {"cron": "0 0 29 2 *"}}
AFTER = "name: Next\nimage: busybox\nafter: Night\nrun: ls\n"
LISTS = {"after": "afters", "receiver": "notices", "schedule": "schedules", "webhook": "webhooks"}


async def done(api: Api, method: str, path: str, **given: Any) -> Any:
    status, answer = await api.call(method, f"/api/v1/{path}", **given)
    assert status < 300, answer
    return answer


async def stops(api: Api) -> dict[str, Any]:
    return {one["kind"]: one for one in (await done(api, "GET", "stops"))["items"]}


async def log_in(api: Api, name: str = "lead", *, is_operator: bool = False) -> UserApi:
    roles = {} if is_operator else {"default": Role.ADMIN}
    await propose(api, c.SyncSsoUser(subject=name, name=name, groups=("g",), roles=roles, is_operator=is_operator))
    return await a_token(api, name)


@pytest.fixture
async def lead(api: Api) -> UserApi:
    """Return an admin by group, who has set up one of each kind in a project that is not strict yet."""
    lead = await log_in(api)
    await a_user(api, "robot", kind=UserKind.SERVICE, default="editor")
    await done(lead, "PUT", "schedules/night", json=NIGHT)
    await done(lead, "POST", "runs", data=AFTER, headers={"Content-Type": "application/yaml"})
    await done(lead, "PUT", "notices/chat", json={"url": "https://chat.example.org/hook"})
    await done(lead, "POST", "tokens", json={"user": "robot"})
    await done(lead, "POST", "tokens", json={"user": "robot", "age_s": DAY_MS / 1000})  # expires before the lapse
    await deliveries.put(lead)
    return lead


async def test_everything_that_a_lapse_would_stop_shows_the_time(api: Api, lead: UserApi) -> None:
    assert await stops(api) == {}
    await a_project(api, "default", is_strict=True)
    async with api.master.context.replica.reader.single() as snapshot:
        logged_in_at = await snapshot.value("SELECT groups_at FROM user WHERE name = 'lead'")
    found = await stops(api)
    assert found.keys() == {*LISTS, "token"}
    assert {(one["user"], one["stops_at"]) for one in found.values()} == {
        ("lead", rfc3339(logged_in_at + GROUPS_AGE_MS))
    }
    for kind, path in LISTS.items():
        assert [(one["stop"], one["stopped"]) for one in (await done(api, "GET", path))["items"]] == [(found[kind], "")]
    assert (await stops(await a_user(api, "eve", default="editor"))).keys() == LISTS.keys()
    first = await done(api, "GET", "stops?limit=4")
    rest = await done(api, "GET", "stops", params={"cursor": first["next"]})
    assert (first["items"] + rest["items"], rest["next"]) == (list(found.values()), None)
    await done(api, "PUT", "members/lead", json={"role": "editor"})
    assert (await stops(api)).keys() == {"token"}  # which needs the admin role


async def test_rights_of_a_cluster_administrator_lapse_once_any_project_is_strict(api: Api, lead: UserApi) -> None:
    await log_in(api, is_operator=True)
    assert await stops(api) == {}
    await a_project(api, "lab", is_strict=True)
    assert (await stops(api)).keys() == {*LISTS, "token"}


async def test_a_takeover_ends_the_stop_unless_the_new_owners_role_lapses_too(api: Api, lead: UserApi) -> None:
    await a_project(api, "default", is_strict=True)
    await done(api, "DELETE", "users/lead")
    found = await stops(api)
    assert {kind: (one["stops_at"], one["remedy"]["code"]) for kind, one in found.items()} == {
        **dict.fromkeys(("after", "schedule", "webhook"), (None, "take_over")),
        "receiver": (None, "set_up_again"),
    }
    by_group, by_hand = await log_in(api, "bea"), await a_user(api, "ada", default="admin")
    for remedy in (one["remedy"] for one in found.values() if one["kind"] != "receiver"):
        path, body = f"takeovers/{remedy['name']}", {"kind": remedy["kind"]}
        assert (await done(by_group, "POST", path, json=body))["stop"]["user"] == "bea"
        taken = await done(by_hand, "POST", path, json=body)
        assert (taken["owner"], taken["stop"], "secret" in taken) == ("ada", None, remedy["kind"] == "webhook")
    assert (await stops(api)).keys() == {"receiver"}
    assert (await deliveries.send(api))[0] == 403
    payload = b'{"head": {"ref": "a"}}'
    _, answer = await deliveries.send(api, payload, headers=deliveries.signed(payload, taken["secret"]))
    assert (await done(api, "GET", f"runs/{answer['run']['id']}"))["state"] == "queued"
    audited = (await done(api, "GET", "audit?action=takeovers.create"))["items"]
    assert {(one["target"], one["details"]["after.owner"]) for one in audited if one["target"] == "Next"} == {
        ("Next", "bea"),
        ("Next", "ada"),
    }


@pytest.mark.parametrize(("kind", "status"), [("receiver", 422), ("webhook", 404), ("repository", 404), ("after", 404)])
async def test_only_what_exists_and_is_transferable_can_be_taken_over(
    api: Api, lead: UserApi, kind: str, status: int
) -> None:
    assert (await api.call("POST", "/api/v1/takeovers/chat", json={"kind": kind}))[0] == status
