"""Tests that what an earlier release has stored keeps running after the upgrade, and is listed."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from pistage.cli.commands.doctor import _check_of_stop
from pistage.core import commands as c
from pistage.core.commands import versions
from pistage.core.definition.document.findings import DocumentReport
from tests.support.git.watched import FILE, a_watched
from tests.support.master.fakes import Api, a_master
from tests.support.master.triggers.deliveries import put, send
from tests.support.master.users import propose

NEWEST = versions.NEWEST
NOTED = "name: Noted\ngate: release\nimage: alpine\ninputs: {tag: {default: a}}\nrun: make {{ .tag }}\n"
PAYS = """\
name: Pays
image: alpine
tasks:
  list: {outputs: {cents: {type: list}}, run: list}
  pay: {needs: list, matrix: {cents: '{{ .needs.list.outputs.cents }}'}, run: pay}
"""
PLAIN = "name: Plain\nimage: alpine\ninputs: {flags: {default: -a}}\nrun: make {{ .flags }}\n"
YEARLY = {"cron": "@yearly"}
SCHEDULED = "schedule: '@yearly'\ngate: release\nimage: alpine\nrun: make\n"


@pytest.fixture(autouse=True)
def older_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(versions, "NEWEST", versions.FAILURE_RULES_SINCE - 1)


@contextmanager
def earlier_rules(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Accept what release 0.7.0 accepted with a warning."""
    with monkeypatch.context() as patch:
        patch.setattr(DocumentReport, "keeps_running", True)
        patch.setattr("pistage.core.definition.templates.script_injection.altered_in", lambda *_: {})
        yield


async def upgrade(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    await asyncio.sleep(0.01)  # the upgrade is later than what was stored
    monkeypatch.setattr(versions, "NEWEST", NEWEST)
    await propose(api, c.RaiseVersion(command_version=NEWEST))


async def listed(api: Api) -> dict[str, Any]:
    _, stops = await api.call("GET", "/api/v1/stops")
    return {f"{one['kind']} {one['name']}": one for one in stops["items"] if one["cause"] == "upgrade"}


async def test_stored_files_keep_running_and_are_listed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with a_master(tmp_path) as api:
        with earlier_rules(monkeypatch):
            for name, text in (("Noted", NOTED), ("Pays", PAYS), ("Plain", PLAIN)):
                await api.call("PUT", f"/api/v1/actions/{name}", data=text.encode())
            await put(api, definition=NOTED, inputs={"tag": "tag"})
            await api.call("POST", "/api/v1/runs", json={"definition": f"{NOTED}after: Build\n"})
            await api.call("PUT", "/api/v1/schedules/noted", json={"definition": NOTED, "schedule": YEARLY})
            schedule = YEARLY | {"with": {"flags": "-a -b"}}
            await api.call("PUT", "/api/v1/schedules/words", json={"action": "Plain", "schedule": schedule})
        await upgrade(api, monkeypatch)

        found = await listed(api)
        refused = {"action Noted", "webhook build", "after Noted", "schedule noted", "schedule words"}
        assert found.keys() == refused | {"action Pays"}
        assert {name for name, one in found.items() if "would be refused" in one["message"]} == refused
        check = _check_of_stop(found["action Noted"])
        assert (check.verdict, check.text.startswith("the action Noted keeps running")) == ("note", True)

        assert (await api.call("POST", "/api/v1/runs", json={"action": "Noted"}))[0] == 201
        for name in ("noted", "words"):
            assert (await api.call("POST", f"/api/v1/schedules/{name}/run", json={}))[0] == 201
        assert [(await send(api, {"tag": tag}))[0] for tag in ("v1", "new shop")] == [201, 422]

        await api.call("PUT", "/api/v1/actions/Noted", data=NOTED.replace("gate", "x-gate").encode())
        await api.call("PUT", "/api/v1/actions/Pays", data=f"{PAYS}# checked\n".encode())
        assert (await listed(api)).keys() == refused - {"action Noted"}


async def test_webhook_is_listed_if_its_values_would_not_stay_one_word(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with a_master(tmp_path) as api:
        with earlier_rules(monkeypatch):
            await put(api, "bare", definition=PLAIN, inputs={"flags": "flags"})
            await put(api, "fixed", definition=PLAIN, inputs={}, **{"with": {"flags": "-a -b"}})
            await put(api, "quoted", definition=PLAIN.replace(".flags", ".flags | q"), inputs={"flags": "flags"})
            await put(api, "typed")
        await upgrade(api, monkeypatch)

        found = await listed(api)
        assert found.keys() == {"webhook bare", "webhook fixed"}
        assert "{{ .flags | q }}" in found["webhook bare"]["hint"]
        assert [(await send(api, {"flags": "a b"}, name=name))[0] for name in ("bare", "fixed")] == [422, 201]


async def run_schedule(api: Api) -> int:
    return (await api.call("POST", "/api/v1/schedules/shop%2Fprices%2Fci/run", json={}))[0]


async def test_schedule_of_a_repository_runs_until_its_file_changes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with a_watched(tmp_path) as watched:
        with earlier_rules(monkeypatch):
            watched.tree.commit({FILE: SCHEDULED})
            await watched.look()
        await upgrade(watched.api, monkeypatch)
        for other in ("a", "b"):
            assert (await run_schedule(watched.api), list(await listed(watched.api))) == (
                201,
                ["schedule shop/prices/ci"],
            )
            watched.tree.commit({other: "x"})
            assert "'gate'" in (await watched.look())[-1].refusal, "each push reports the error"
        assert await run_schedule(watched.api) == 201
        watched.tree.commit({FILE: f"{SCHEDULED}retry: 0\n"})
        await watched.look()
        assert (await run_schedule(watched.api), await listed(watched.api)) == (422, {})


async def test_upgrade_does_not_start_a_schedule_that_was_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with a_watched(tmp_path, SCHEDULED.replace("gate", "x-gate")) as watched:
        watched.tree.commit({FILE: SCHEDULED.replace("gate", "aprove")})
        await watched.look()
        await upgrade(watched.api, monkeypatch)
        assert await run_schedule(watched.api) == 422
        watched.tree.commit({"other": "x"})
        await watched.look()
        assert await run_schedule(watched.api) == 422
