"""Tests that the repair commands `cluster recover`, `join` and `restore` bring a master back with all its data.

They use real processes, starting from a leader that used every feature and was killed. The inbox holds received webhook
deliveries that await processing.
"""

from __future__ import annotations

import hashlib
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from pistage.master.state.layout import MasterPath, OnRepair, find_entries, find_undeclared
from tests.released.record import REPOSITORY_ROUTE, Cluster, deliver, do_some_of_everything, until
from tests.released.record_group import MASTERS, Group

PISTAGE = (sys.executable, "-m", "pistage")
#: Files that only a badly timed kill, an earlier repair or the file system leaves behind.
LEFTOVERS = (
    "raft.new",
    "raft.new-sums",
    "raft.db-sums.new",
    "founding",
    "copy-of",
    "state/0/state.db",
    "state/2/state.db",
    "restoring/1/state.db",
    "restore-journal/journal.db",
    "damaged-20260101T000000.000000Z/raft.db",
    "before-restore-20260101T000000.000000Z/raft.db",
    "lost+found/#12",
)


class GroupWithTls(Group):
    def flags_of_master(self) -> tuple[str, ...]:
        return (*super().flags_of_master(), "--tls", "migrate")


@pytest.fixture(scope="module")
def used(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory with the leader's data as `master`, a `backup`, the agent, the Git provider and the cluster
    key.
    """
    directory = tmp_path_factory.mktemp("used")
    group = GroupWithTls(PISTAGE, directory)
    group.make_key()
    try:
        group.start()
        group.start_agent()
        do_some_of_everything(group)
        group.url = group.json("GET", "/api/v1/cluster")["leader_url"]
        pistage(group, "cluster", "backup", str(directory / "backup"), "--server", group.url)
        (leader,) = (name for name in MASTERS if group.url.removeprefix("http://") in group.processes[name].args)
        for name in set(MASTERS) - {leader}:
            group.processes[name].kill()
            group.processes[name].wait()
        deliver(group, "without-a-leader")
    finally:
        group.close()
    (directory / leader).rename(directory / "master")
    assert find_undeclared(directory / "master") == []
    for name in LEFTOVERS:
        (directory / "master" / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / "master" / name).touch()
    assert [entry for entry in MasterPath if not entry.find(directory / "master")] == []
    return directory


@pytest.fixture
def cluster(used: Path, tmp_path: Path) -> Iterator[Cluster]:
    """Yield a cluster on a copy of the used directory, without starting it."""
    copy = Cluster(PISTAGE, shutil.copytree(used, tmp_path / "copy"))
    try:
        yield copy
    finally:
        copy.close()


def test_recovered_master_continues_with_all_its_data(cluster: Cluster) -> None:
    for files in cluster.directory.glob("m[0-9]/files"):  # a block is on two of three masters, maybe not on the leader
        shutil.copytree(files, cluster.directory / "master/files", dirs_exist_ok=True)
    repair(cluster, "master", cluster.url, "recover", "--force-new", aside="before-recovery-*")
    cluster.start()
    assert_at_work(cluster)


def test_restored_master_keeps_its_logs_files_and_inbox(cluster: Cluster) -> None:
    backup = str(cluster.directory / "backup")
    repair(cluster, "master", cluster.url, "restore", backup, "--replace", aside="before-restore-*")
    cluster.start()
    assert_at_work(cluster)


def test_rejoined_master_gets_the_state_and_forwards_its_deliveries(cluster: Cluster) -> None:
    former = (cluster.directory / "master").rename(cluster.directory / "former")
    pistage(cluster, "cluster", "restore", str(cluster.directory / "backup"), *flags(cluster, "master", cluster.url))
    cluster.start()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
    repair(cluster, "former", url, "join", "--replace", "--peers", cluster.url, aside="damaged-*")
    command = [*PISTAGE, "serve", "--role", "master", "--peers", cluster.url, *flags(cluster, former.name, url)]
    cluster.processes["former"] = subprocess.Popen(command, env=cluster.environ, stderr=subprocess.DEVNULL)
    until(lambda: [one["is_voter"] for one in cluster.json("GET", "/api/v1/cluster")["masters"]] == [True, True])
    cluster.url = url
    assert_at_work(cluster)


def repair(cluster: Cluster, name: str, url: str, *words: str, aside: str) -> None:
    """Run a `cluster` command, and check which files it preserved, moved aside and deleted."""
    data_dir = cluster.directory / name
    staying = ("logs", "files", "mirrors", "inbox", "clock", "lost+found", "damaged-2026*", "before-restore-2026*")
    kept = {file: digest_of(file) for one in staying for top in data_dir.glob(one) for file in files_in(top)}
    earlier = set(data_dir.glob(aside))
    pistage(cluster, "cluster", *words, *flags(cluster, name, url))
    assert {file: digest_of(file) for file in kept} == kept
    (moved,) = set(data_dir.glob(aside)) - earlier
    assert {moved / "raft.db", moved / "state/1/state.db"} <= set(files_in(moved))
    assert find_undeclared(data_dir) == find_entries(data_dir, OnRepair.DELETE) == []


def assert_at_work(cluster: Cluster) -> None:
    """Assert that the waiting delivery has its run, that stored files are readable, and that a push gets green
    statuses.
    """
    until(lambda: len(cluster.json("GET", "/api/v1/runs?name=Greet")["items"]) == 2)
    run = cluster.json("GET", "/api/v1/runs?name=with+files")["items"][0]
    assert cluster.get(f"/api/v1/runs/{run['id']}/artifacts/make:one/made/one.txt").count(b"\n") == 2000
    assert b"opens with " in cluster.get(f"/api/v1/runs/{run['id']}/logs", Accept="application/octet-stream")
    forge = cluster.forge
    assert forge is not None
    cluster.start_agent()
    until(lambda: cluster.json("GET", REPOSITORY_ROUTE)["was_read"])  # a push before the first read gets no run
    forge.deliver_to(cluster.url)
    commit = forge.push({"repaired.txt": "repaired\n"})
    until(lambda: forge.states(commit) == {"Pistage/ci": "success", "Pistage/lint": "success"})


def flags(cluster: Cluster, name: str, url: str) -> tuple[str, ...]:
    place = ("--data-dir", str(cluster.directory / name), "--listen", url.removeprefix("http://"))
    return (*place, *cluster.flags_of_master())


def pistage(cluster: Cluster, *words: str) -> None:
    ended = subprocess.run([*PISTAGE, *words], env=cluster.environ, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr


def files_in(top: Path) -> list[Path]:
    return [path for path in (top, *top.rglob("*")) if path.is_file()]


def digest_of(file: Path) -> str:
    return hashlib.sha256(file.read_bytes()).hexdigest()
