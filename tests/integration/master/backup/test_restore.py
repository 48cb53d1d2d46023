"""Tests of restoring a master from a backup or from a snapshot of its database.

Logs and artifacts are recovered from the backup or the archive (an object store for old runs), existing data is not
harmed, and reverted changes are reported. A test restore (trial) is read-only. Recovery restarts a cluster from the
data of one surviving master.
"""

import asyncio
import os
import shlex
import shutil
import subprocess
from pathlib import Path

import pytest
from aiohttp import ClientPayloadError

from pistage import wire
from pistage.cli.root import execute
from pistage.core.features import Feature
from pistage.errors import PistageError
from pistage.master import recovery
from pistage.wire.invitations import JOIN_PATH, parse_join_token
from tests.support import program
from tests.support.master.approvals import decide, waiting
from tests.support.master.audit import rows_of
from tests.support.master.backup.clusters import (
    a_build,
    an_archive,
    archive_until,
    back_up,
    context_of,
    damage,
    files_below,
    printed,
    read,
    restore,
    save_snapshot,
    until_archived,
)
from tests.support.master.fakes import HELLO_YAML, TOKEN, a_master, an_agent
from tests.support.master.users import UserApi, a_user
from tests.support.paths import RELEASED
from tests.support.ports import free_port
from tests.support.waiting import until


async def restored_by_verb(data_dir: Path, *words: str | Path) -> int:
    given = ["cluster", "restore", *map(str, words), "--data-dir", str(data_dir)]
    return await asyncio.to_thread(execute, given)


@pytest.mark.parametrize("is_archived_first", [True, False])
async def test_snapshot_restore_gets_logs_and_artifacts_from_the_archive(
    tmp_path: Path, is_archived_first: bool
) -> None:
    archive = an_archive(tmp_path)
    async with a_master(tmp_path / "old", archive=archive) as api:
        run_id = await a_build(api, "archived", is_sealed=True)
        await save_snapshot(api, tmp_path / "before")
        await until_archived(api, run_id)
        await save_snapshot(api, tmp_path / "after")
        await until_archived(api, await a_build(api, "later", is_sealed=True))
    contents = restore(tmp_path / "new", tmp_path / ("after" if is_archived_first else "before"), archive)
    assert (contents.unreadable, contents.later_runs) == ([], 1)
    async with a_master(tmp_path / "new", archive=archive) as api:
        assert await read(api, run_id) == (printed("archived"), printed("archived"))
        await api.call("POST", "/api/v1/cluster/confirm")
        await api.call("DELETE", f"/api/v1/runs/{run_id}")
        await archive_until(api, lambda: not list(tmp_path.glob(f"archive/*/{run_id}/*/*")))


async def test_data_in_an_unreachable_archive_is_fetched_later(tmp_path: Path) -> None:
    archive = an_archive(tmp_path)
    async with a_master(tmp_path / "old", archive=archive) as api:
        run_id = await a_build(api, "archived", is_sealed=True)
        await until_archived(api, run_id)
        await save_snapshot(api, tmp_path / "snapshot")
    (tmp_path / "archive").rename(tmp_path / "away")
    (tmp_path / "archive").write_text("no directory")
    lost = restore(tmp_path / "new", tmp_path / "snapshot", archive).unreadable
    assert [(one.what, archive in one.why) for one in lost] == [
        ("the logs of Hello#1", True),
        ("the artifact Hello#1 main/out", True),
    ]
    (tmp_path / "archive").unlink()
    (tmp_path / "away").rename(tmp_path / "archive")
    async with a_master(tmp_path / "new", archive=archive) as api:
        await until((tmp_path / "new" / "logs" / run_id / "index").exists)
        assert await read(api, run_id) == (printed("archived"), printed("archived"))


async def test_restore_checks_the_archive_for_logs_not_in_the_backup(tmp_path: Path) -> None:
    archive = an_archive(tmp_path)
    async with a_master(tmp_path / "old", archive=archive, archive_after="1ms") as api:
        await until_archived(api, run_id := await a_build(api, "archived", is_sealed=True))
        await archive_until(api, lambda: any(tmp_path.glob("old/logs/*/*.stub")))
        taken = await back_up(api, tmp_path / "backups")
    assert taken.unreadable == restore(tmp_path / "1", taken.path, archive).unreadable == []
    shutil.rmtree(next(tmp_path.glob(f"archive/*/{run_id}")))
    [lost] = restore(tmp_path / "2", taken.path, archive).unreadable
    assert str(lost).startswith(f"the logs of Hello#1: the archive {archive} has lost")


@pytest.mark.parametrize("source", ["backups", "snapshot"])
async def test_trial_restore_detects_damage_inside_archived_logs(tmp_path: Path, source: str) -> None:
    archive = an_archive(tmp_path)
    async with a_master(tmp_path / "old", archive=archive, archive_after="1ms") as api:
        await until_archived(api, await a_build(api, "long" * 200, is_sealed=True))
        await archive_until(api, lambda: any(tmp_path.glob("old/logs/*/*.stub")))
        await back_up(api, tmp_path / "backups")
        await save_snapshot(api, tmp_path / "snapshot")
    [sealed] = tmp_path.glob("archive/*/*/*/*.sealed")
    with sealed.open("r+b") as file:
        file.seek(20)
        file.write(b"rotten")
    [lost] = restore(tmp_path / "trial", tmp_path / source, archive, is_trial=True).unreadable
    assert lost.why.startswith(f"file://{sealed} is damaged")


async def test_truncated_object_does_not_mark_the_archive_unreachable(tmp_path: Path) -> None:
    archive = an_archive(tmp_path)
    async with a_master(tmp_path / "old", archive=archive, archive_after="1ms") as api:
        await until_archived(api, await a_build(api, "long" * 200, is_sealed=True))
        await archive_until(api, lambda: any(tmp_path.glob("old/logs/*/*.stub")))
        taken = await back_up(api, tmp_path / "backups")
    damage(taken.path, "files/*")
    next(tmp_path.glob("archive/*/*/*/*.sealed")).write_bytes(b"sealed")
    contents = restore(tmp_path / "new", taken.path, archive)
    assert (contents.artifacts, ["has lost the end of" in one.why for one in contents.unreadable]) == (1, [True])


async def test_damaged_archived_block_is_reported_as_lost(tmp_path: Path) -> None:
    archive = an_archive(tmp_path)
    async with a_master(tmp_path / "old", archive=archive) as api:
        await until_archived(api, run_id := await a_build(api, "rots", is_sealed=True))
        await save_snapshot(api, tmp_path / "snapshot")
    next(path for path in tmp_path.glob("archive/*/blocks/*") if path.read_bytes().startswith(b"rots 0")).write_text("")
    [lost] = restore(tmp_path / "new", tmp_path / "snapshot", archive, is_trial=True).unreadable
    assert lost.what == "the artifact Hello#1 main/out"
    async with a_master(tmp_path / "new", archive=archive) as api:
        with pytest.raises(ClientPayloadError):  # a client would retry
            await read(api, run_id)
        assert b"stored files are lost" in (await read(api, run_id))[1]


@pytest.mark.parametrize("part", ["logs", "files"])
async def test_data_directory_with_files_but_no_state_requires_a_restore(tmp_path: Path, part: str) -> None:
    async with a_master(tmp_path / "old") as api:
        run_id = await a_build(api, "copied")
        await save_snapshot(api, tmp_path / "snapshot")
    shutil.copytree(tmp_path / "old" / part, tmp_path / "new" / part)
    with pytest.raises(PistageError, match="pistage cluster restore"):
        async with a_master(tmp_path / "new"):
            pass
    assert files_below(tmp_path / "new" / part) == files_below(tmp_path / "old" / part)
    assert len(restore(tmp_path / "new", tmp_path / "snapshot").unreadable) == 1
    async with a_master(tmp_path / "new") as api:
        assert (await read(api, run_id))[part == "files"] == printed("copied")


async def test_restore_with_replace_moves_the_existing_state_aside(tmp_path: Path) -> None:
    async with a_master(tmp_path / "old") as api:
        run_id = await a_build(api, "saved")
        await back_up(api, tmp_path / "backups")
    async with a_master(tmp_path / "new"):
        pass
    with pytest.raises(PistageError, match="--replace"):
        restore(tmp_path / "new", tmp_path / "backups")
    restore(tmp_path / "new", tmp_path / "backups", is_replacing=True)
    assert any(tmp_path.glob("new/before-restore-*/raft.db"))
    async with a_master(tmp_path / "new") as api:
        assert await read(api, run_id) == (printed("saved"), printed("saved"))


async def test_restore_lists_reverted_changes_and_unreadable_data(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with a_master(tmp_path / "old") as api:
        await a_build(api, "lost")
        await api.submit()
        await api.submit("name: Yearly\nrun: 'true'\nschedule: {cron: '0 0 1 1 *'}\n")
        _, made = await api.call("POST", "/api/v1/agents/invitations", json={})
        joins = {"invitation": parse_join_token(made["line"]).secret, "agent_id": wire.new_id(), "digest": "0" * 64}
        await api.call("POST", JOIN_PATH, json=joins)
        await save_snapshot(api, tmp_path / "snapshot")
    assert await restored_by_verb(tmp_path / "new", tmp_path / "snapshot") == 0
    out, said = capsys.readouterr()
    assert [line.partition(":")[0] for line in out.splitlines()] == [
        "cannot read the logs of Hello#1",
        "cannot read the artifact Hello#1 main/out",
    ]
    assert "    pistage retry --failed --project default 'Hello#2'\n" in said
    assert f"revoke any that you revoked since: {joins['agent_id']}\n" in said
    assert "schedules skip their occurrences until now" in said
    assert "pistage cluster confirm" in said
    assert await restored_by_verb(tmp_path / "trial", tmp_path / "snapshot", "--trial") == 7
    assert f"--role master --data-dir {tmp_path / 'trial'}" in capsys.readouterr().err


@pytest.mark.parametrize("flags", [(), ("--trial",)])
async def test_restore_undoes_a_token_revocation_but_revives_no_rejected_task(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], flags: tuple[str, ...]
) -> None:
    async with a_master(tmp_path / "old") as api:
        bob = await a_user(api, "bob", default="runner")
        run_id = (await api.submit(HELLO_YAML + "approve: true\n"))["id"]
        await waiting(bob, run_id)
        await back_up(api, tmp_path / "backups")
        assert (await decide(bob, run_id, reject=True))[0] == 200
        assert (await api.call("DELETE", f"/api/v1/tokens/{bob.token_id}"))[0] == 204
    assert await restored_by_verb(tmp_path / "new", tmp_path / "backups", *flags) == 0
    assert "pistage retry --failed --project default 'Hello#1'\n" in capsys.readouterr().err
    async with a_master(tmp_path / "new") as api:
        bob = UserApi(api, bob.token_id, bob.token)
        assert (await bob.call("GET", "/api/v1/approvals"))[1]["items"] == []
        assert await rows_of(api, action="runs.approve") == []
        assert (await decide(bob, run_id))[0] == 409


async def test_restore_becomes_a_test_restore_if_the_original_cluster_is_running(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PISTAGE_TOKEN", TOKEN)
    async with a_master(tmp_path / "old", listen=f"127.0.0.1:{free_port()}") as api:
        await until(lambda: bool(context_of(api).members.registered))
        await back_up(api, tmp_path / "backups")
        assert await restored_by_verb(tmp_path / "new", tmp_path / "backups", "--replace") == 2
        assert await restored_by_verb(tmp_path / "new", tmp_path / "backups") == 0
    assert f"is running at {api.url}, so this is a test restore" in capsys.readouterr().err
    async with a_master(tmp_path / "new") as api:
        assert (await api.call("GET", "/api/v1/cluster"))[1]["restore"]["is_trial"]


@pytest.mark.real_clock("the command runs in another process")
async def test_unfinished_runs_are_cancelled_and_the_listed_commands_retry_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async with a_master(tmp_path / "old") as api:
        async with an_agent(api) as (agent, _):
            running = await api.submit()
            await agent.accept(await agent.receive(wire.Assign))
        waiting = await api.submit("name: Waits\nrun: 'true'\nagent: {disk: none}\n")
        await back_up(api, tmp_path / "backups")
    assert await restored_by_verb(tmp_path / "new", tmp_path / "backups") == 0
    commands = [shlex.split(line) for line in capsys.readouterr().err.splitlines() if "pistage retry" in line]
    monkeypatch.setenv("PISTAGE_TOKEN", TOKEN)
    async with a_master(tmp_path / "new") as api, an_agent(api, agent.id):
        ended = [await api.ended(run["id"]) for run in (running, waiting)]
        for _, *words in commands:
            code, _, said = await program.call(
                [*words, "--detach", "--server", api.url], os.environ, directory=tmp_path
            )
            assert code == 0, said
        _, listed = await api.call("GET", "/api/v1/runs")
    assert {run["retry_of"] for run in listed["items"]} == {None, running["id"], waiting["id"]}
    assert [(run["state"], len(run["tasks"][0]["attempts"])) for run in ended] == [("lost", 1), ("cancelled", 0)]


async def test_restore_marks_running_attempts_with_artifacts_as_lost(tmp_path: Path) -> None:
    tasks = "{keeps: {artifacts: {out: out}, steps: [{run: make}]}, plain: {run: make}}"
    async with a_master(tmp_path / "old") as api, an_agent(api, features=tuple(Feature)) as (agent, _):
        run = await api.submit(f"name: Long\nimage: busybox\non_partition: continue\nuses: {tasks}\n")
        for _task in range(2):
            await agent.accept(await agent.receive(wire.Assign))
        await back_up(api, tmp_path / "backups")
    restore(tmp_path / "new", tmp_path / "backups")
    async with a_master(tmp_path / "new") as api:
        _, run = await api.call("GET", f"/api/v1/runs/{run['id']}")
    found = {task["name"]: (task["state"], task["attempts"][0]["state"]) for task in run["tasks"]}
    assert found == {"keeps": ("lost", "lost"), "plain": ("running", "running")}


async def test_recovery_marks_running_attempts_with_artifacts_as_lost(tmp_path: Path) -> None:
    tasks = "{keeps: {artifacts: {out: out}, steps: [{run: make}]}, plain: {run: make}}"
    async with a_master(tmp_path) as api, an_agent(api, features=tuple(Feature)) as (agent, _):
        run = await api.submit(f"name: Long\nimage: busybox\non_partition: continue\nuses: {tasks}\n")
        for _task in range(2):
            await agent.accept(await agent.receive(wire.Assign))
    recovery.recover(tmp_path, api.url)
    async with a_master(tmp_path) as api:
        _, run = await api.call("GET", f"/api/v1/runs/{run['id']}")
    found = {task["name"]: (task["state"], task["attempts"][0]["state"]) for task in run["tasks"]}
    assert found == {"keeps": ("lost", "lost"), "plain": ("running", "running")}


async def test_runs_that_a_restore_cancels_start_no_downstream_runs(tmp_path: Path) -> None:
    downstream = "name: Report\nimage: busybox\nafter: {pipeline: Hello, state: ended}\nrun: report\n"
    async with a_master(tmp_path / "old") as api, an_agent(api) as (agent, _):
        assert (await api.call("POST", "/api/v1/runs", data=downstream.encode()))[0] < 300
        running = await api.submit()
        await agent.accept(await agent.receive(wire.Assign))
        await api.submit(HELLO_YAML + "agent: {disk: none}\n")
        await back_up(api, tmp_path / "backups")
    restore(tmp_path / "new", tmp_path / "backups")
    async with a_master(tmp_path / "new") as api, an_agent(api, agent.id) as (returned, _):
        assert (await api.ended(running["id"]))["state"] == "lost"
        _, rule = await api.call("GET", "/api/v1/afters/Report")
        assert [one["outcome"] for one in rule["latest"]] == ["skipped", "skipped"]
        later = await api.submit(HELLO_YAML + "agent: {disk: none}\n")
        await api.call("POST", f"/api/v1/runs/{later['id']}/cancel")
        assert (await returned.receive(wire.Assign)).run_name == "Report"


@pytest.mark.parametrize("stored", sorted(RELEASED.glob("data-*.tar.gz")), ids=lambda path: path.name)
async def test_data_of_each_release_can_be_restored(
    tmp_path: Path, stored: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)  # a record's archive is in the working directory
    await asyncio.to_thread(subprocess.run, ["tar", "-xzf", stored, "--no-same-owner"], cwd=tmp_path, check=True)
    [state] = tmp_path.glob("*/state/*/state.db")
    for part in ("logs", "files"):
        if (state.parents[2] / part).exists():
            shutil.copytree(state.parents[2] / part, tmp_path / "new" / part)
    contents = restore(tmp_path / "new", state, is_trial=True)
    assert (contents.unreadable, contents.runs > 3) == ([], True)
    key = next(tmp_path.glob("*key"), None)
    async with a_master(tmp_path / "new", cluster_key_file=key) as api:
        assert len((await api.call("GET", "/api/v1/runs"))[1]["items"]) >= contents.runs
