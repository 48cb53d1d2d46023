"""Tests of the maintenance and disaster recovery operations on a Raft cluster of masters.

The API of a real master takes snapshots (backups), transfers leadership and removes members. Offline operations prepare
a data directory: recovery makes a surviving master a new cluster, restore loads a snapshot, and join adds a master.
"""

import asyncio
import contextlib
import hashlib
import sqlite3
import threading
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from pistage import raft, wire
from pistage.config.services import MasterConfig
from pistage.core import commands as c
from pistage.core import machine
from pistage.errors import Code, PistageError
from pistage.master import recovery
from pistage.master.api.cluster.routes import _is_open_without_tls
from pistage.master.consensus.raft_log import Identity, RaftLog
from pistage.master.consensus.replica import Replica
from pistage.master.state import page_copy
from pistage.master.state.checksums import PageChecksums
from pistage.master.state.snapshots import read_position
from pistage.wire.entries import pack_command
from tests.support.cases import each
from tests.support.core.plans import a_plan
from tests.support.master.consensus.replicas import eventually
from tests.support.master.fakes import TOKEN, Api, a_log, a_master, a_replica, write
from tests.support.waiting import until

URL = "http://127.0.0.1:8470"
GROUP = recovery.GroupDescription(group_id="g", members={"m2": "http://m2"})


async def test_recovery_accepts_all_files_that_a_stopped_master_leaves_behind(tmp_path: Path) -> None:
    async with a_master(tmp_path / "data"):
        await until((tmp_path / "data" / "clock").exists)
    # As if two masters had been started from copies of one directory.
    (tmp_path / "data" / "copy-of").write_text("http://m2")
    (tmp_path / "data" / "inbox").mkdir()
    (tmp_path / "data" / "inbox" / wire.new_id()).write_text("a delivery that was accepted")
    with recovery.hold(tmp_path / "data"):
        assert recovery.inspect_directory(tmp_path / "data") is not None
        recovery.join(tmp_path / "data", GROUP, is_replaced=True)
    # The delivery remains for the next master to forward.
    assert len(list((tmp_path / "data" / "inbox").iterdir())) == 1


# The cluster API


async def test_snapshot_is_a_complete_state_followed_by_its_checksum(tmp_path: Path) -> None:
    async with a_master(tmp_path / "data") as api:
        run = await api.submit()
        async with api.session.get(api.url + "/api/v1/cluster/snapshot") as response:
            body = await response.read()
            assert (response.status, response.content_length) == (200, len(body))
            assert int(response.headers["Pistage-Applied-Index"]) > 0
        await eventually(lambda: not any((tmp_path / "data" / "snapshots").iterdir()))  # no temporary file remains
    assert hashlib.sha256(body[:-32]).digest() == body[-32:]
    (tmp_path / "state.db").write_bytes(body[:-32])
    assert read_position(tmp_path / "state.db").base.index > 0
    with closing(sqlite3.connect(tmp_path / "state.db")) as db:
        assert db.execute("SELECT id FROM run").fetchall() == [(run["id"],)]


@each(
    ("verb", "body", "status", "said"),
    [
        ("transfer", {}, 409, "the only master that votes"),
        ("transfer", {"master": "nobody"}, 404, "no master 'nobody'"),
        ("transfer", {"master": 1}, 422, "the request body does not specify a master"),
        ("transfer", ["m1"], 422, "the request body does not specify a master"),
        ("transfer", {"leader": "m1"}, 422, "the request body does not specify a master"),
        ("remove", {}, 422, "no master is named"),
        ("remove", {"master": "nobody"}, 404, "no master 'nobody'"),
        ("remove", {"master": "x" * 300}, 422, "the request body does not specify a master"),
    ],
)
async def test_an_invalid_cluster_request_is_refused(api: Api, verb: str, body: Any, status: int, said: str) -> None:
    answered, problem = await api.call("POST", f"/api/v1/cluster/{verb}", json=body)
    assert (answered, said in problem["detail"]) == (status, True), problem


async def test_the_only_master_leads_and_cannot_be_removed(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        _, cluster = await api.call("GET", "/api/v1/cluster")
        for named in (api.url, api.url.removeprefix("http://")):
            status, answer = await api.call("POST", "/api/v1/cluster/transfer", json={"master": named})
            assert (status, answer["leader"]) == (200, cluster["node"])
        status, problem = await api.call("POST", "/api/v1/cluster/remove", json={"master": cluster["node"][:12]})
        assert (status, problem["detail"]) == (409, "the leader is the only master that votes")
        assert (cluster["is_disk_full"], cluster["disk_free_bytes"] > 0) == (False, True)


@pytest.mark.real_clock("polls while a thread is blocked")
async def test_concurrent_backups_copy_the_state_one_at_a_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    copying, most, may_go_on = 0, 0, threading.Event()
    copy_verified = page_copy.copy_verified

    def slow(*given: Any, **named: Any) -> Any:
        nonlocal copying, most
        copying += 1
        most = max(most, copying)
        may_go_on.wait(60)
        copied = copy_verified(*given, **named)
        copying -= 1
        return copied

    async def back_up(api: Api) -> int:
        async with api.session.get(api.url + "/api/v1/cluster/snapshot") as response:
            await response.read()
            return response.status

    monkeypatch.setattr(page_copy, "copy_verified", slow)
    async with a_master(tmp_path) as api, asyncio.TaskGroup() as tasks:
        backups = [tasks.create_task(back_up(api)) for _ in range(5)]
        await eventually(lambda: copying > 0)
        await api.call("GET", "/api/v1/cluster")
        may_go_on.set()
    assert most == 1
    assert all(backup.result() == 200 for backup in backups)


@pytest.mark.real_clock("requests time out while a thread is blocked")
async def test_cancelled_backup_finishes_before_the_next_one_starts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    copying, go_on, made = threading.Semaphore(0), threading.Event(), []
    copy_verified = page_copy.copy_verified

    def slow(*arguments: Any, **options: Any) -> Any:
        made.append(1)
        copying.release()
        assert go_on.wait(60)
        return copy_verified(*arguments, **options)

    monkeypatch.setattr(page_copy, "copy_verified", slow)
    async with a_master(tmp_path) as api:
        tries = 0
        while not made or tries < 20:
            tries += 1
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(0.02), api.session.get(api.url + "/api/v1/cluster/snapshot"):
                    pass
        assert await asyncio.to_thread(copying.acquire, timeout=10)
        assert made == [1]
        go_on.set()
        async with api.session.get(api.url + "/api/v1/cluster/snapshot") as response:
            assert response.status == 200
            await response.read()


async def test_a_backup_needs_the_cluster_token(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api:
        for headers in ({"Authorization": "Bearer wrong"}, {"Authorization": ""}):
            status, _ = await api.call("GET", "/api/v1/cluster/snapshot", headers=headers)
            assert status == 401
    assert TOKEN


# Offline operations on a data directory


def a_run(n: int) -> c.SubmitRun:
    return c.SubmitRun(at=n, run_id=f"r{n:02}", project="default", owner="o", plan=a_plan(), source="")


async def a_master_of_three(data: Path) -> int:
    """Create the data directory of one of three masters whose peers are gone, and return its last log index.

    Runs 0 to 9 are applied; runs 10 to 12 are only in the Raft log.
    """
    data.mkdir(exist_ok=True)
    async with a_replica(data) as replica:
        await replica.propose(c.FoundCluster(at=1, cluster_id="the-cluster"))
        await replica.propose(c.RegisterMaster(at=1, node_id="m1", url="http://m1", version="1", command_version=1))
        for n in range(10):
            await replica.propose(a_run(n))
    log = a_log(data)
    after = log.last_index + 1
    tail = [raft.Entry(index=after + n, term=1, payload=pack_command(a_run(10 + n))) for n in range(3)]
    config = raft.Membership(voters=("m1", "m2", "m3"))
    write(log, [*tail, raft.Entry(index=after + 3, term=1, kind=raft.EntryKind.CONFIG, payload=config.encode())])
    log.close()
    return after + 3


async def what_it_holds(data: Path) -> tuple[list[str], str, list[str]]:
    """Start a single-member replica on `data` and add one run. Return its run IDs, cluster ID and master IDs."""
    async with Replica(RaftLog(data / "raft.db"), data).running() as replica:
        await replica.until_leading()
        await replica.propose(a_run(99))
        async with replica.reader.snapshot() as snapshot:
            runs = [row["id"] for row in await snapshot.rows("SELECT id FROM run ORDER BY id")]
            masters = [row["id"] for row in await snapshot.rows("SELECT id FROM master ORDER BY id")]
            return runs, await snapshot.value("SELECT value FROM meta WHERE key = 'cluster_id'"), masters


async def test_recovery_keeps_every_entry_of_the_raft_log(tmp_path: Path) -> None:
    last = await a_master_of_three(tmp_path)
    before = recovery.inspect_directory(tmp_path)
    assert before is not None
    assert (before.last_index, before.membership.voters) == (last, ("m1", "m2", "m3"))
    made = recovery.recover(tmp_path, URL)
    after = recovery.inspect_directory(tmp_path)
    assert after is not None
    assert after.identity == made.identity
    assert after.identity.group_id != before.identity.group_id
    assert after.membership == raft.Membership(voters=(made.identity.node_id,))
    assert after.term > before.term
    assert after.applied_index == after.last_index == made.index > before.last_index
    assert await what_it_holds(tmp_path) == ([f"r{n:02}" for n in [*range(13), 99]], "the-cluster", [])


async def test_recovery_moves_the_old_files_aside(tmp_path: Path) -> None:
    await a_master_of_three(tmp_path / "m")
    made = recovery.recover(tmp_path / "m", URL)
    assert made.aside is not None
    former = recovery.inspect_directory(made.aside)
    assert former is not None
    assert former.identity.node_id == "m1"
    assert former.applied_index < former.last_index  # the old state was not modified by applying the log


async def test_a_killed_recovery_changes_nothing_and_can_be_repeated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await a_master_of_three(tmp_path)
    before = recovery.inspect_directory(tmp_path)

    def die(*_: object, **__: object) -> None:
        raise KeyboardInterrupt

    for step in ("pistage.master.recovery._found_new_group", "pistage.master.consensus.raft_log.RaftLog.create"):
        with monkeypatch.context() as patch:
            patch.setattr(step, die)
            with pytest.raises(KeyboardInterrupt):
                recovery.recover(tmp_path, URL)
        assert recovery.inspect_directory(tmp_path) == before
    recovery.recover(tmp_path, URL)
    runs, _, _ = await what_it_holds(tmp_path)
    assert len(runs) == 14


async def test_recovery_refuses_a_raft_log_of_a_later_version(tmp_path: Path) -> None:
    await a_master_of_three(tmp_path)
    log = RaftLog(tmp_path / "raft.db")
    payload = wire.pack_value({"kind": "from_the_future", "at": 1})
    write(log, [raft.Entry(index=log.last_index + 1, term=1, payload=payload)])
    log.close()
    before = recovery.inspect_directory(tmp_path)
    with pytest.raises(PistageError, match="this version does not know"):
        recovery.recover(tmp_path, URL)
    assert recovery.inspect_directory(tmp_path) == before


async def test_restored_state_starts_a_single_member_cluster(tmp_path: Path) -> None:
    await a_master_of_three(tmp_path / "old")
    source = tmp_path / "old" / "state" / "1" / "state.db"
    (tmp_path / "sealed").write_bytes(source.read_bytes() + hashlib.sha256(source.read_bytes()).digest())
    runs = [f"r{n:02}" for n in [*range(10), 99]]
    for number, file in enumerate((tmp_path / "sealed", source)):  # a plain state.db works too
        data = tmp_path / str(number)
        data.mkdir()
        made = recovery.restore(data, file, URL)
        assert made.identity.founders == {made.identity.node_id: URL}
        assert await what_it_holds(data) == (runs, "the-cluster", [])


async def test_a_restored_state_never_reuses_an_index(tmp_path: Path) -> None:
    await a_master_of_three(tmp_path / "0")
    indexes = []
    for n in range(3):
        (tmp_path / str(n + 1)).mkdir()
        source = next((tmp_path / str(n)).glob("state/*/state.db"))
        indexes.append(recovery.restore(tmp_path / str(n + 1), source, URL).index)
    assert 10**12 < indexes[0] < indexes[1] < indexes[2] < 2**43  # otherwise event IDs would overflow


@pytest.mark.parametrize("at", [0, 5000, -40, -1])
async def test_restoring_a_damaged_snapshot_fails_and_leaves_nothing(tmp_path: Path, at: int) -> None:
    await a_master_of_three(tmp_path / "old")
    body = bytearray((tmp_path / "old" / "state" / "1" / "state.db").read_bytes())
    body += hashlib.sha256(body).digest()
    body[at] ^= 1
    (tmp_path / "sealed").write_bytes(body)
    (tmp_path / "new").mkdir()
    with pytest.raises(PistageError, match="checksum") as caught:
        recovery.restore(tmp_path / "new", tmp_path / "sealed", URL)
    assert caught.value.code is Code.STORAGE
    assert list((tmp_path / "new").iterdir()) == []


async def test_a_joining_master_starts_without_a_vote_and_without_data(tmp_path: Path) -> None:
    await a_master_of_three(tmp_path)
    (tmp_path / "state" / "1" / "state.db").unlink()
    (tmp_path / "logs").mkdir()
    made = recovery.join(tmp_path, GROUP, is_replaced=False)
    with closing(RaftLog(tmp_path / "raft.db")) as log:
        assert (log.identity, log.base, log.last_index) == (made.identity, raft.Base(), 0)
        assert log.identity.group_id == "g"
        assert log.hard_state == raft.HardState()
    assert made.aside is not None
    assert {"raft.db", "state"} <= {path.name for path in made.aside.iterdir()}
    assert (tmp_path / "logs").is_dir()


async def test_moving_damaged_files_aside_resumes_after_a_kill(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    await a_master_of_three(tmp_path)
    (tmp_path / "raft.db").write_bytes(b"")
    rename, moved = Path.rename, []

    def dying(path: Path, to: Path) -> Path:
        if len(moved) == 2:
            raise KeyboardInterrupt
        moved.append(path)
        return rename(path, to)

    with monkeypatch.context() as patch:
        patch.setattr(Path, "rename", dying)
        with pytest.raises(KeyboardInterrupt):
            recovery.join(tmp_path, GROUP, is_replaced=False)
    with pytest.raises(PistageError, match="it is missing, but"):
        recovery.inspect_directory(tmp_path)
    recovery.join(tmp_path, GROUP, is_replaced=False)
    assert recovery.inspect_directory(tmp_path) is not None


async def test_state_that_does_not_match_its_raft_log_is_rejected(tmp_path: Path) -> None:
    await a_master_of_three(tmp_path)
    path = tmp_path / "state" / "1" / "state.db"
    sums = PageChecksums(path)
    db = sums.opened()
    machine.set_position(db, machine.Position(index=1000))
    sums.close(db, 1000)
    with pytest.raises(PistageError, match=r"is at index 1000, but raft\.db covers"):
        recovery.inspect_directory(tmp_path)


def test_directory_of_a_master_waiting_to_bootstrap_counts_as_empty(tmp_path: Path) -> None:
    (tmp_path / "founding").write_text("01hq\n")
    assert recovery.inspect_directory(tmp_path) is None
    made = recovery.join(tmp_path, GROUP, is_replaced=False)
    assert isinstance(made.identity, Identity)
    assert not (tmp_path / "founding").exists()


async def test_a_master_of_an_older_schema_is_not_sent_a_snapshot(tmp_path: Path) -> None:
    async with a_master(tmp_path, token=None) as api:
        for schema, status in (({}, 503), ({"schema": str(machine.SCHEMA)}, 200)):  # the first release sends no schema
            assert (await api.call("GET", "/raft/v1/snapshot", params={"index": "0"} | schema))[0] == status


def test_master_detects_a_public_listener_without_tls() -> None:
    settings = [("0.0.0.0:8470", "off"), (":8470", "migrate"), ("0.0.0.0:8470", "on"), ("127.0.0.1:8470", "off")]
    said = [_is_open_without_tls(MasterConfig(listen=listen, tls=tls)) for listen, tls in settings]
    assert said == [True, True, False, False]
