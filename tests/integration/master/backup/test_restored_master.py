"""Tests of the safeguards on a master after it was restored from a backup or recovered.

It deletes nothing until an administrator confirms the restore, its counters never go back, and it does not repeat
scheduled runs. A trial restore, which tests a backup, is read-only.
"""

import asyncio
import os
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from pistage import wire
from pistage.master import recovery
from pistage.master.secrets.cluster_key import make_key_file
from pistage.wire.restores import RESTORE_PATH
from tests.support.master.backup.clusters import (
    a_build,
    an_archive,
    back_up,
    context_of,
    files_below,
    printed,
    read,
    restore,
    until_archived,
)
from tests.support.master.fakes import HELLO_YAML, Api, a_master, an_agent
from tests.support.master.files.bundles import store_bundle
from tests.support.waiting import until


async def clean_up(api: Api) -> None:
    """Run each background task that deletes data once."""
    context = context_of(api)
    await context.retention._check()
    await context.cleanup._remove_runs()
    await context.files.retention.check()
    await context.archiver._delete_dropped()
    await context.files.archiver.compare()
    for path in context.settings.data_dir.glob("files/*/*"):
        os.utime(path, (0, 0))
    await context.files.sweeper.sweep()


@pytest.mark.parametrize("how", ["restore", "recover"])
@pytest.mark.real_clock("compares file times with the clock")
async def test_nothing_is_deleted_until_the_restore_is_confirmed(tmp_path: Path, how: str) -> None:
    settings: dict[str, Any] = {"archive": an_archive(tmp_path), "archive_after": "1ms"}
    async with a_master(tmp_path / "m", **settings) as api:
        await until_archived(api, old := await a_build(api, "old", is_sealed=True))
        snapshot = (await back_up(api, tmp_path / "backups")).path
        if how == "restore":
            await until_archived(api, await a_build(api, "later", is_sealed=True))
        else:
            await store_bundle(api, {"of a change": b"that this master never got"})
    if how == "restore":
        restore(tmp_path / "m", snapshot, settings["archive"], is_replacing=True)
    else:
        recovery.recover(tmp_path / "m", "http://m1")
    before = files_below(tmp_path / "archive"), files_below(tmp_path / "m" / "files")
    async with a_master(tmp_path / "m", **settings) as api:
        assert (await api.call("PUT", "/api/v1/retention/Hello", json={"age_s": 0.001, "history_age_s": 0.001}))[
            0
        ] == 200
        now = wire.now_ms()
        await until(lambda: context_of(api).clock.earliest_ms() > now)
        await clean_up(api)
        assert (files_below(tmp_path / "archive"), files_below(tmp_path / "m" / "files")) == before
        assert await read(api, old) == (printed("old"), printed("old"))
        assert (await api.call("GET", "/api/v1/cluster"))[1]["restore"]["is_trial"] is False
        assert (await api.call("GET", RESTORE_PATH))[0] == 200
        assert [(await api.call("POST", "/api/v1/cluster/confirm"))[1]["is_new"] for _ in range(2)] == [True, False]
        assert (await api.call("GET", RESTORE_PATH))[0] == 204
        await clean_up(api)
        assert (await api.call("GET", f"/api/v1/runs/{old}"))[0] == 404
        assert not any(tmp_path.glob("m/files/*/*")) and not any(tmp_path.glob("archive/*/blocks/*"))


async def counters(api: Api, agent_id: str) -> dict[str, int]:
    """Increment each counter that clients or agents may remember, and return the new values."""
    _, action = await api.call("PUT", "/api/v1/actions/Hello", data=f"{HELLO_YAML}# {wire.new_id()}\n")
    _, secret = await api.call("PUT", "/api/v1/secrets/token", json={"value": "very secret"})
    async with an_agent(api, agent_id, incarnation=wire.new_id()) as (agent, welcome):
        run = await api.submit()
        assign = await agent.receive(wire.Assign)
        await agent.accept(assign)
        await agent.print(assign, b"accepted in this term")
        await agent.finish(assign)
    _, events = await api.call("GET", f"/api/v1/runs/{run['id']}/events")
    _, cluster = await api.call("GET", "/api/v1/cluster")
    return {
        "run": run["number"],
        "action": action["version"],
        "secret": secret["version"],
        "epoch": welcome.epoch,
        "fence": assign.fence,
        "event": events["items"][0]["id"],
        "index": cluster["applied_index"],
        "term": cluster["term"],
    }


@pytest.mark.parametrize("is_known", [True, False], ids=["names in the backup", "later names"])
async def test_counters_never_go_back_across_repeated_restores(tmp_path: Path, is_known: bool) -> None:
    make_key_file(key := tmp_path / "key")
    agent_id = wire.new_id()
    async with a_master(tmp_path / "0", cluster_key_file=key) as api:
        if is_known:
            await counters(api, agent_id)
        await back_up(api, tmp_path / "backups")
        last = await counters(api, agent_id)
    for name, skipped in (("1", None), ("2", 20_000)):
        restore(tmp_path / name, tmp_path / "backups", skipped_numbers=skipped)
        async with a_master(tmp_path / name, cluster_key_file=key) as api:
            found = await counters(api, agent_id)
        assert [what for what in found if found[what] <= last[what]] == []
        last = found


async def test_the_events_of_a_run_are_resumed_after_a_restore(tmp_path: Path) -> None:
    async with a_master(tmp_path / "old") as api:
        await back_up(api, tmp_path / "backups")
    restore(tmp_path / "new", tmp_path / "backups", skipped_numbers=0)
    async with a_master(tmp_path / "new") as api:
        path = f"/api/v1/runs/{await a_build(api, 'new')}/events"
        assert (await api.run("Hello%231"))["state"] == "succeeded"
        events = (await api.call("GET", path))[1]["items"]
        assert (await api.call("GET", f"{path}?after={events[2]['id']}"))[1]["items"] == events[3:]
        stream = {"Accept": "text/event-stream"}
        end = (await api.call("GET", path, headers=stream))[1].rpartition("id: ")[2].split()[0]
        assert (await api.call("GET", path, headers=stream | {"Last-Event-ID": end}))[0] == 204


async def test_scheduled_runs_due_before_a_restore_are_not_repeated(tmp_path: Path) -> None:
    async with a_master(tmp_path / "old") as api:
        await api.submit(HELLO_YAML + "schedule: {cron: '0 0 1 1 *', catch_up: all}\n")
        await back_up(api, tmp_path / "backups")
    began = wire.now_ms()
    restore(tmp_path / "new", tmp_path / "backups")
    async with a_master(tmp_path / "new") as api, context_of(api).replica.reader.single() as snapshot:
        assert await snapshot.value("SELECT decided_until FROM schedule") >= began


async def test_trial_restore_is_read_only(tmp_path: Path) -> None:
    settings: dict[str, Any] = {"archive": an_archive(tmp_path), "notice_allow": ("127.0.0.0/8",)}
    async with a_master(tmp_path / "old") as api:
        run_id = await a_build(api, "saved", is_sealed=True)
        await api.submit(HELLO_YAML.replace("Hello", "Often") + "schedule: {cron: '* * * * * *'}\n")
        await api.call("PUT", "/api/v1/retention/Hello", json={"age_s": 3600})
        await back_up(api, tmp_path / "backups")
    restore(tmp_path / "trial", tmp_path / "backups", is_trial=True)
    async with a_master(tmp_path / "trial", **settings) as api:
        assert await read(api, run_id) == (printed("saved"), printed("saved"))
        for method, path in (
            ("POST", "/api/v1/runs"),
            ("DELETE", f"/api/v1/runs/{run_id}"),
            ("POST", "/hooks/push"),
            ("POST", "/api/v1/notices/team/test"),
            ("POST", "/api/v1/cluster/confirm"),
        ):
            status, said = await api.call(method, path, data=HELLO_YAML)
            assert (status, "test restore" in said["detail"]) == (409, True)
        with pytest.raises(aiohttp.WSServerHandshakeError, match="503"):
            await api.session.ws_connect(f"{api.url}/agent/v1/session")
        assert (await api.call("POST", "/api/v1/session/links", json={}))[0] in {200, 201}
        acting = (
            "CronTrigger",
            "BackfillTrigger",
            "AfterRunsTrigger",
            "Notifier",
            "Dispatcher",
            "Archiver",
            "BlockArchiver",
            "Inbox",
            "OutputRetention",
            "OutputRemover",
            "FileRetention",
            "Cleanup",
            "BlockSweeper",
            "FailureDetector",
        )
        at_work = {task.get_coro().__qualname__.partition(".")[0] for task in asyncio.all_tasks()}  # type: ignore[union-attr]
        assert "OutputReplication" in at_work and at_work.isdisjoint(acting)
    assert files_below(tmp_path / "archive") == set()
