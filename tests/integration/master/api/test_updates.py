"""Tests that an update of a stored object changes only what it names, through the API and the commands."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from pistage.core import codec
from pistage.core import commands as c
from pistage.core.notices import Receiver
from pistage.master.secrets.cluster_key import make_key_file
from pistage.master.state.queries import notice_queries
from pistage.master.state.queries.repositories import repository_queries
from tests.support.master.fakes import Api, a_master
from tests.support.master.repositories import a_repository
from tests.support.master.users import propose

PRICES, WEB = "shop/prices", "shop/web"
PRODUCTION = "environments/production"
RULE = {"repositories": [PRICES], "branches": ["main"], "tags": ["v*"], "approved_by": ["role:admin"]}
FILE = "name: Job\nimage: busybox\nrun: echo {{ .version | q }} {{ .tag | q }}\n"
HOOK = "https://hooks.example.org/a"


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Api]:
    make_key_file(tmp_path / "key")
    async with a_master(tmp_path / "m", cluster_key_file=tmp_path / "key") as api:
        for name in (PRICES, WEB):
            await a_repository(api, name)
        yield api


async def put(api: Api, path: str, body: dict[str, Any], status: int = 200) -> Any:
    found, answer = await api.call("PUT", f"/api/v1/{path}", json=body)
    assert found == status, answer
    return answer


async def set_rule(api: Api, query: str = "", **body: Any) -> dict[str, Any]:
    shown = await put(api, PRODUCTION + query, body)
    return {**(shown["rule"] or {}), "approved_by": shown["approved_by"]}


async def test_an_environment_keeps_the_omitted_parts_of_its_rule(api: Api) -> None:
    await set_rule(api, **RULE)
    assert await set_rule(api) == RULE
    assert await set_rule(api, shared=True) == RULE
    assert await set_rule(api, repositories=[PRICES, WEB]) == RULE | {"repositories": [PRICES, WEB]}
    assert await set_rule(api, repositories=[PRICES], shared=False) == RULE
    assert await set_rule(api, branches=["live"]) == RULE | {"branches": ["live"], "tags": []}
    assert await set_rule(api, tags=["v*"], approved_by=[]) == RULE | {"branches": [], "approved_by": []}
    assert await set_rule(api, repositories=[]) == {"approved_by": []}


async def test_an_environment_keeps_only_its_own_rule(api: Api) -> None:
    await set_rule(api, **RULE)
    own = {"repositories": [WEB], "branches": [], "tags": [], "approved_by": []}
    assert await set_rule(api, repositories=[WEB]) == own
    await put(api, PRODUCTION, {"branches": ["live"]}, 409)
    assert await set_rule(api, f"?repository={WEB}", branches=["live"]) == own | {"branches": ["live"]}
    assert await set_rule(api, repositories=[PRICES]) == RULE


async def test_simultaneous_changes_of_a_rule_both_stay(api: Api) -> None:
    await set_rule(api, repositories=[PRICES])
    await asyncio.gather(set_rule(api, approved_by=["role:admin"]), set_rule(api, branches=["main"], tags=["v*"]))
    assert await set_rule(api) == RULE


async def test_only_naming_a_repository_admits_its_namesake(api: Api) -> None:
    await set_rule(api, **RULE)
    await propose(api, c.DeleteRepository(project="default", name=PRICES))
    await a_repository(api, PRICES)
    assert "was removed" in (await put(api, PRODUCTION, {"branches": ["live"]}, 409))["detail"]
    assert await set_rule(api, repositories=[PRICES]) == RULE


async def test_a_webhook_keeps_omitted_settings(api: Api) -> None:
    settings = {"inputs": {"tag": "ref"}, "when": {"ref": ["main"]}, "untrusted": {"fork": [True]}}
    settings |= {"events": ["push"], "changes": ["web/**/*.js"], "window_s": 600}
    await put(api, "webhooks/job", {"definition": FILE, "with": "version: 3.10", **settings}, 201)
    shown = await put(api, "webhooks/job", {"definition": FILE + "retry: 1\n"})
    assert {key: shown[key] for key in settings} == settings
    _, source = await api.call("GET", "/api/v1/webhooks/job/source")
    assert (source["definition"], source["with"]) == (FILE + "retry: 1\n", "version: 3.10")
    shown = await put(api, "webhooks/job", {"definition": FILE, "when": {"kind": ["a"]}, "untrusted": False})
    assert (shown["when"], shown["untrusted"], shown["events"]) == ({"kind": ["a"]}, False, ["push"])


async def test_a_schedule_keeps_omitted_settings(api: Api) -> None:
    async def change(**schedule: Any) -> dict[str, Any]:
        shown = await put(api, "schedules/job", {"definition": FILE, "schedule": {"cron": "0 3 * * *"} | schedule})
        return {key: shown[key] for key in ("timezone", "overlap", "catch_up", "jitter_s", "is_once", "is_enabled")}

    settings = {"timezone": "Asia/Tokyo", "overlap": "cancel-old", "catch_up": "last", "jitter": "5m", "once": True}
    first = await change(**settings, **{"enabled": False, "with": "{version: 3.10, tag: a}"})
    assert await change(cron="0 4 * * *") == first
    await api.call("POST", "/api/v1/schedules/job/resume", json={})
    assert await change(timezone=None) == first | {"timezone": "UTC", "is_enabled": True}
    assert (await change(overlap=None, once=None))["overlap"] == "skip"
    assert (await change(catch_up="all"))["overlap"] == "queue"
    assert (await change())["overlap"] == "queue"


async def test_a_channel_keeps_omitted_settings_but_sends_its_headers_to_no_other_url(api: Api) -> None:
    async def stored() -> Receiver:
        async with api.master.context.replica.reader.snapshot() as snapshot:
            row = await notice_queries.receiver(snapshot, "default", "ops")
        return await api.master.context.credentials.revealed(codec.from_json(Receiver, row["spec"]))

    settings = {"on": ["approval", "fixed"], "pipelines": [], "format": "slack", "allows_untrusted": True}
    await put(api, "notices/ops", {"url": HOOK, "headers": {"X-Key": "k"}, "secret": "s" * 32, **settings})
    first = await stored()
    await put(api, "notices/ops", {"url": HOOK})
    assert "not sent to another URL" in (await put(api, "notices/ops", {"url": HOOK + "b"}, 409))["detail"]
    assert await stored() == first
    await put(api, "notices/ops", {"url": HOOK + "b", "headers": {}, "pipelines": None, "body": "text"})
    last = await stored()
    assert (last.headers, last.pipelines, last.format, last.secret) == ({}, None, "json", "s" * 32)


async def test_a_queue_and_a_retention_policy_keep_omitted_limits(api: Api) -> None:
    await put(api, "queues/deploys", {"limit": 1, "placing": "pack"})
    shown = await put(api, "queues/deploys", {"priority": 5})
    assert (shown["priority"], shown["limit"], shown["placing"]) == (5, 1, "pack")
    assert (await put(api, "queues/deploys", {"limit": None}))["limit"] is None
    await put(api, "retention/*", {"age_s": None, "runs_max": 7})
    shown = await put(api, "retention/*", {"bytes_max": 10**9})
    assert (shown["age_s"], shown["runs_max"], shown["bytes_max"]) == (None, 7, 10**9)


async def test_simultaneous_changes_of_a_retention_policy_all_stay(api: Api) -> None:
    limits = {"age_s": None, "runs_max": 7, "bytes_max": 10**9}
    await asyncio.gather(*(put(api, "retention/*", {key: limit}) for key, limit in limits.items()))
    shown = await put(api, "retention/*", {})
    assert {key: shown[key] for key in limits} == limits


async def test_a_registry_login_keeps_its_use_by_untrusted_runs(api: Api) -> None:
    login = {"username": "bot", "password": "a password"}
    changes = ({}, {"untrusted": True}, {}, {"untrusted": False})
    shown = [await put(api, "registries/ghcr.io", login | change) for change in changes]
    assert [one["untrusted"] for one in shown] == [False, True, True, False]


async def test_a_repository_keeps_its_login_only_at_its_url(api: Api) -> None:
    async def change(status: int = 200, **body: Any) -> tuple[str, float | None]:
        await put(api, "repositories/tools", {"url": f"{api.url}/tools.git"} | body, status)
        async with api.master.context.replica.reader.single() as snapshot:
            stored = await repository_queries.named(snapshot, "default", "tools")
        assert stored is not None
        return (await api.master.context.remotes.credentials_of(stored)).password, stored.settings.poll_s

    assert await change(201, username="bot", password="a password", poll_s=600) == ("a password", 600)
    assert await change(forks="ignore") == ("a password", 600)
    assert await change(url=f"{api.url}/other.git", move=True) == ("", 600)
