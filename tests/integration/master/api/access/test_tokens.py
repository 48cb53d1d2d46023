"""API tokens on a real master: their scope, who can create, list and revoke them, and that a token cannot be used to
escalate privileges.
"""

from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

from pistage.core.access import UserKind
from tests.support.master.api.browsers import SESSION, a_browser, log_in
from tests.support.master.fakes import TOKEN, Api, a_master, an_agent
from tests.support.master.invited import a_line, join
from tests.support.master.people import DAY_MS, UserApi, a_project, a_token, a_user

TOKENS = "/api/v1/tokens"


async def make(api: Api, query: str = "", **body: Any) -> dict[str, Any]:
    status, made = await api.call("POST", TOKENS + query, json=body)
    assert status == 201, made
    return dict(made)


async def refusal(api: Api, **body: Any) -> tuple[int, str]:
    status, problem = await api.call("POST", TOKENS, json=body)
    return status, problem.get("detail", "")


def holder(api: Api, made: dict[str, Any]) -> UserApi:
    return UserApi(api, made["id"], made["token"])


async def ids(api: Api, query: str = "") -> set[str]:
    return {one["id"] for one in (await api.call("GET", TOKENS + query))[1]["items"]}


async def test_new_token_lasts_90_days_and_is_shown_only_once(api: Api, tmp_path: Path) -> None:
    await a_user(api, "ada", default="editor")
    made = await make(api, user="ada", name="my laptop")
    assert datetime.fromisoformat(made["expires_at"]) - datetime.fromisoformat(made["at"]) == timedelta(days=90)
    assert (await holder(api, made).submit())["owner"] == "ada"
    await api.master.context.logins.report()
    _, page = await api.call("GET", f"{TOKENS}?user=ada")
    (shown,) = (one for one in page["items"] if one["id"] == made["id"])
    assert (shown["name"], shown["owner"], shown["project"]) == ("my laptop", "cluster", "default")
    assert shown["used_at"] is not None
    assert made["token"] not in str(page)
    assert not any(made["token"].encode() in file.read_bytes() for file in tmp_path.glob("*.db*"))


async def test_default_project_of_a_token_is_derived_from_its_user(api: Api) -> None:
    for project in ("data", "web"):
        await a_project(api, project)
    await a_user(api, "root", is_operator=True, data="viewer")
    await a_user(api, "one", data="runner")
    await a_user(api, "two", data="runner", web="editor")
    for query, body, expected in (
        ("?project=web", {"user": "root"}, (None, "operator")),
        ("", {"user": "root", "project": "web"}, ("web", "admin")),
        ("", {"user": "root", "role": "viewer"}, (None, "viewer")),
        ("", {"user": "one"}, ("data", "runner")),
        ("", {"user": "two"}, ("default", None)),
        ("?project=web", {"user": "two"}, ("web", "editor")),
        ("?project=web", {"user": "two", "project": "data"}, ("data", "runner")),
        ("?project=web", {"user": "two", "all_projects": True}, (None, "editor")),
    ):
        made = await make(api, query, **body)
        assert (made["project"], made["allows"]) == expected, (query, body)


async def test_invalid_token_request_is_rejected(api: Api) -> None:
    await a_user(api, "ada", default="runner")
    for body, status in (
        ({"user": None}, 422),
        ({"user": "nobody"}, 404),
        ({"user": "cluster"}, 404),
        ({"project": "nowhere"}, 404),
        ({"project": ""}, 404),
        ({"project": "default", "all_projects": True}, 422),
        ({"role": "editor"}, 403),
        ({"role": "editor", "all_projects": True}, 403),
        ({"role": "operator"}, 422),
        ({"age_s": 0}, 422),
        ({"age_s": 1e30}, 422),
        ({"name": "a\x1b[2Jb"}, 422),
    ):
        assert (await refusal(api, **{"user": "ada"} | body))[0] == status, body
    assert (await api.call("POST", f"{TOKENS}?role=viewer", json={"user": "ada"}))[0] == 400
    assert len(await ids(api, "?user=ada")) == 1


async def test_token_cannot_create_a_wider_or_longer_lived_token(api: Api) -> None:
    await a_project(api, "data")
    for name, about in {"ada": {"default": "admin", "data": "admin"}, "root": {"is_operator": True}}.items():
        await a_user(api, name, **about)
        narrow = await a_token(api, name, project="data", role="runner", age_ms=DAY_MS)
        ends_at = (await narrow.call("GET", SESSION))[1]["expires_at"]
        child = await make(narrow)
        assert (child["project"], child["role"], child["expires_at"]) == ("data", "runner", ends_at)
        assert child["is_shortened"]
        assert (await make(holder(api, child), user=name, age_s=1e8))["expires_at"] == ends_at
        assert not (await make(narrow, role="viewer", age_s=3600))["is_shortened"]
        assert (await refusal(narrow, role="editor"))[0] == 403
        assert (await refusal(narrow, all_projects=True))[0] == 403
        assert await refusal(narrow, project="default") == (404, "no project 'default'")
        assert (await make(await a_token(api, name, role="viewer"), all_projects=True))["role"] == "viewer"


async def test_token_cannot_be_exchanged_for_a_browser_session(api: Api) -> None:
    await a_user(api, "root", is_operator=True)
    for narrowing in ({"project": "default"}, {"role": "admin"}, {"age_ms": DAY_MS}):
        root = await a_token(api, "root", **narrowing)
        assert "#" not in (await root.call("POST", f"{SESSION}/links"))[1]["url"]
        assert (await api.call("POST", SESSION, json={"token": root.token}))[0] == 401


async def test_admin_creates_service_account_tokens_only_in_own_project(api: Api) -> None:
    await a_project(api, "data")
    ada = await a_user(api, "ada", data="admin", default="editor")
    await a_user(api, "ci", kind=UserKind.SERVICE, data="runner", default="admin")
    await a_user(api, "robot", kind=UserKind.SERVICE, is_operator=True, data="viewer")
    await a_user(api, "stranger", kind=UserKind.SERVICE, default="viewer")
    await a_user(api, "bob", data="viewer")
    await a_user(api, "sam", kind=UserKind.SSO, data="viewer")
    ci = holder(api, await make(ada, user="ci", project="data"))
    assert (await ci.call("GET", "/api/v1/runs"))[0] == 200
    assert (await ci.call("GET", "/api/v1/runs?project=default"))[0] == 404
    assert (await refusal(ci, project="default"))[0] == 404
    assert (await refusal(ci, all_projects=True))[0] == 403
    assert (await refusal(ada, user="ci", project="data", role="editor"))[0] == 403
    others = [{"user": name, "project": "data"} for name in ("robot", "stranger", "bob", "sam", "nobody", "cluster")]
    elsewhere = [{"project": "default"}, {"project": "nowhere"}, {"all_projects": True}]
    for body in [*others, *({"user": "ci"} | one for one in elsewhere)]:
        assert await refusal(ada, **body) == (403, "you may not create this token"), body
    assert (await refusal(await a_token(api, "ada", role="editor"), user="ci", project="data"))[0] == 403


async def test_caller_sees_and_revokes_only_tokens_they_could_create(api: Api) -> None:
    await a_project(api, "data")
    ada = await a_user(api, "ada", data="admin", default="editor")
    bob = await a_user(api, "bob", data="editor")
    ci = await a_user(api, "ci", kind=UserKind.SERVICE, data="runner", default="runner")
    await a_user(api, "robot", kind=UserKind.SERVICE, is_operator=True)
    ci_data, ci_default = await a_token(api, "ci", project="data"), await a_token(api, "ci", project="default")
    ada_reads, bob_data = await a_token(api, "ada", role="viewer"), await a_token(api, "bob", project="data")
    await a_token(api, "robot", project="data")
    everything = await ids(api) - {"cluster"}
    for caller, seen in (
        (ada, [ada, ada_reads, ci_data]),
        (ada_reads, [ada_reads]),
        (bob, [bob, bob_data]),
        (ci, [ci, ci_data, ci_default]),
        (ci_data, [ci_data]),
    ):
        assert await ids(caller) == {one.token_id for one in seen}
        for hidden in everything - await ids(caller):
            assert (await caller.call("DELETE", f"{TOKENS}/{hidden}"))[0] == 404
    assert await ids(ada, "?user=bob") == set()
    for caller, token in ((ada, ci_data), (bob, bob), (api, ci)):
        assert (await caller.call("DELETE", f"{TOKENS}/{token.token_id}"))[0] == 204
        assert (await token.call("GET", SESSION))[0] == 401
    assert ada.token not in str(await ada.call("DELETE", f"{TOKENS}/{ada.token}"))


async def test_pagination_lists_each_token_once(api: Api) -> None:
    made = [await a_user(api, "ada"), await a_token(api, "ada"), await a_user(api, "ada.b")]
    seen, cursor = [], ""
    while cursor is not None:
        _, page = await api.call("GET", TOKENS, params={"limit": 1, "cursor": cursor})
        seen, cursor = [*seen, *(one["id"] for one in page["items"])], page["next"]
    assert seen == ["cluster", *sorted(one.token_id for one in made[:2]), made[2].token_id]


async def test_repeated_request_reports_the_existing_token(api: Api) -> None:
    ada, bob = await a_user(api, "ada", default="viewer"), await a_user(api, "bob", default="viewer")
    once = {"headers": {"Idempotency-Key": "one"}}
    _, made = await ada.call("POST", TOKENS, **once)
    status, problem = await ada.call("POST", TOKENS, **once)
    assert (status, problem["token_id"]) == (409, made["id"])
    assert (await holder(api, made).call("GET", SESSION))[0] == 200
    assert (await bob.call("POST", TOKENS, **once))[0] == 201


async def test_administrator_account_can_retire_the_cluster_token(tmp_path: Path) -> None:
    retire = ("DELETE", f"{TOKENS}/cluster")
    async with a_master(tmp_path) as api, a_browser(api.url) as browser:
        root, ada = await a_user(api, "root", is_operator=True), await a_user(api, "ada", default="admin")
        await log_in(browser, token=TOKEN)
        line = await a_line(api)
        callers = (api, browser, ada, await a_token(api, "root", role="admin"))
        assert [(await caller.call(*retire))[0] for caller in callers] == [409, 409, 403, 403]
        assert "cluster" in await ids(root) - await ids(ada)

        assert [(await root.call(*retire))[0] for _ in range(2)] == [204, 204]
        assert "cluster" not in await ids(root)
        assert [(await caller.call("GET", "/api/v1/runs"))[0] for caller in (api, browser)] == [401, 401]
        assert await join(api, line, "a" * 26) == 401
        async with an_agent(api) as (agent, _):
            assert agent.id in str(await root.call("GET", "/api/v1/agents"))
        for path in ("root", "root/operator"):
            assert (await root.call("DELETE", f"/api/v1/users/{path}"))[0] == 409
    async with a_master(tmp_path, token="another-token") as api:
        assert "cluster" in await ids(api)
