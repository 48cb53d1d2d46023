"""Tests of the first start (bootstrap) of a cluster of real masters.

A master that cannot create or join the cluster must report why, and which other master (peer) blocks it. An empty
master is one without any data.
"""

import asyncio
import shutil
import sqlite3
import threading
from pathlib import Path

import pytest

from pistage import raft
from pistage.background import running
from pistage.config.services import MasterConfig
from pistage.errors import Code, PistageError
from pistage.master.consensus import bootstrap
from pistage.master.consensus.raft_log import RaftLog
from pistage.master.secrets.cluster_key import make_key_file
from tests.support.e2e.processes import until
from tests.support.master.consensus.replicas import eventually
from tests.support.master.fakes import TOKEN, a_log, a_master, write
from tests.support.ports import free_ports


async def test_bootstrapping_masters_log_a_token_mismatch(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bootstrap, "_REMIND_EVERY", 1)
    caplog.set_level("INFO")
    ports = free_ports(2)
    peers = tuple(sorted(f"http://127.0.0.1:{port}" for port in ports))

    async def found(port: int, token: str) -> None:
        data_dir = tmp_path / token
        data_dir.mkdir()
        url = f"http://127.0.0.1:{port}"
        await bootstrap.open_log(
            bootstrap.Founder(data_dir=data_dir, listen=("127.0.0.1", port), url=url, peers=peers, token=token)
        )

    async with running(found(ports[0], TOKEN), found(ports[1], "another")):
        for port in ports:
            await eventually(lambda port=port: f"http://127.0.0.1:{port} has a different token" in caplog.text)


@pytest.mark.parametrize("tls", ["off", "on"])
async def test_bootstrapping_masters_with_different_cluster_keys_do_not_start(
    tmp_path: Path, tls: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bootstrap, "_REMIND_EVERY", 1)
    caplog.set_level("INFO")
    places = [f"127.0.0.1:{port}" for port in free_ports(2)]
    peers = tuple(f"http://{place}" for place in places)

    async def start(place: str) -> None:
        make_key_file(key := tmp_path / f"{place}.key")
        async with a_master(tmp_path / place, listen=place, peers=peers, tls=tls, cluster_key_file=key):
            pytest.fail("it has started")

    async with running(*map(start, places)):
        await eventually(lambda: "give every master the same cluster_key_file" in caplog.text)


async def test_empty_master_joins_its_peers_only_with_rejoin(tmp_path: Path) -> None:
    first, second = (f"127.0.0.1:{port}" for port in free_ports(2))
    joining = {"listen": second, "peers": (f"http://{first}", f"http://{second}")}
    async with a_master(tmp_path / "first", listen=first) as founder:
        run = await founder.submit()
        with pytest.raises(PistageError, match="already belongs to a cluster"):
            async with a_master(tmp_path / "second", **joining):
                pytest.fail("it has started")
        async with a_master(tmp_path / "second", rejoin=True, **joining) as joined:

            async def has_run() -> bool:
                return (await joined.call("GET", f"/api/v1/runs/{run['id']}?stale=1"))[0] == 200

            await until(has_run)


async def test_empty_master_rejects_peers_from_different_clusters(tmp_path: Path) -> None:
    async with a_master(tmp_path / "one") as one, a_master(tmp_path / "other") as other:
        place = f"127.0.0.1:{free_ports(1)[0]}"
        with pytest.raises(PistageError, match="the peers belong to different clusters"):
            async with a_master(tmp_path / "third", listen=place, peers=(one.url, other.url), rejoin=True):
                pytest.fail("it has started")


@pytest.mark.parametrize(
    "wrong", ["10.0.0.1:8470", "http://", "http://a..b:8470", "http://a:8470/x", "ftp://a:1", "a b"]
)
def test_an_invalid_master_url_is_reported_with_its_configuration_key(tmp_path: Path, wrong: str) -> None:
    with pytest.raises(PistageError, match="peers: expected the URL of a master") as refusal:
        bootstrap.founder_of(MasterConfig(data_dir=tmp_path, peers=(wrong,)), None)
    assert refusal.value.code is Code.USAGE
    with pytest.raises(PistageError, match="advertise: expected the URL of a master"):
        bootstrap.founder_of(MasterConfig(data_dir=tmp_path, advertise=wrong), None)


async def test_cancelled_start_closes_the_raft_log_cleanly(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "alive").mkdir()
    store = a_log(tmp_path / "alive")
    for first in (1, 11):  # the first write checkpoints the earlier content
        write(store, [raft.Entry(index=n, term=1, payload=b"x" * 500) for n in range(first, first + 10)])
    shutil.copytree(tmp_path / "alive", tmp_path / "killed")
    store.close()
    reading, go_on, read = threading.Event(), threading.Event(), RaftLog._verified

    def slow(store: RaftLog, db: sqlite3.Connection) -> list[raft.Entry]:
        reading.set()
        assert go_on.wait(60)
        return read(store, db)

    monkeypatch.setattr(RaftLog, "_verified", slow)
    url = "http://127.0.0.1:1"
    founder = bootstrap.Founder(
        data_dir=tmp_path / "killed", listen=("127.0.0.1", 1), url=url, peers=(url,), token=TOKEN
    )
    async with asyncio.TaskGroup() as group:
        opening = group.create_task(bootstrap.open_log(founder))
        assert await asyncio.to_thread(reading.wait, 10)
        for _ in range(2):  # a second cancellation must be harmless too
            opening.cancel()
            await asyncio.sleep(0)
        assert not opening.done()
        go_on.set()
    assert opening.cancelled()
    monkeypatch.setattr(RaftLog, "_verified", read)
    sums = (tmp_path / "killed" / "raft.db-sums").read_bytes()
    store = a_log(tmp_path / "killed")
    assert (store.last_index, (tmp_path / "killed" / "raft.db-sums").read_bytes()) == (20, sums)
    store.close()
