"""Tests that the Raft log's unapplied tail, the backup and the archive of a release open whole."""

import hashlib
import json
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.released.record import ARCHIVE_URL, Cluster

#: Earlier records have neither a backup nor an archive.
RECORDS = [Path(__file__).with_name("data-65ab26be3.tar.gz")]


@pytest.fixture(params=RECORDS, ids=lambda path: path.name.removesuffix(".tar.gz"))
def cluster(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Cluster]:
    subprocess.run(["tar", "-xzf", request.param, "--no-same-owner", "--exclude=forge"], cwd=tmp_path, check=True)
    with closing(Cluster([sys.executable, "-m", "pistage"], tmp_path)) as opened:
        yield opened


def assert_has_logs_and_artifacts(cluster: Cluster) -> None:
    recorded = json.loads((cluster.directory / "answers.json").read_text())
    runs = json.loads(recorded["/api/v1/runs"])["items"]
    assert len(runs) > 30
    for run in runs:
        route = f"/api/v1/runs/{run['id']}"
        logs = cluster.get(f"{route}/logs", Accept="application/octet-stream")
        assert hashlib.sha256(logs).hexdigest() == recorded[f"{route}/logs"], run["name"]
        if run["finished_at"]:
            assert cluster.json("GET", route)["state"] == run["state"]
    stored = next(run for run in runs if run["name"] == "with files")
    assert cluster.get(f"/api/v1/runs/{stored['id']}/artifacts/make:one/made/one.txt").count(b"\n") == 2000


def test_record_has_an_unapplied_tail(cluster: Cluster) -> None:
    """`test_data.py` checks the answers of a master that has applied it."""
    [state] = cluster.directory.glob("master/state/*/state.db")
    with closing(sqlite3.connect(state)) as db:
        [(applied,)] = db.execute("SELECT value FROM meta WHERE key = 'applied_index'")
    with closing(sqlite3.connect(cluster.directory / "master/raft.db")) as db:
        [(entries,)] = db.execute("SELECT COUNT(*) FROM entries")
    assert entries - int(applied) > 50


def test_backup_restores_whole(cluster: Cluster) -> None:
    shutil.rmtree(cluster.directory / "master")
    places = ("--data-dir", "master", "--cluster-key-file", str(cluster.key), "--archive", ARCHIVE_URL)
    cluster.command("cluster", "restore", "backup", "--trial", *places)
    cluster.start()
    assert_has_logs_and_artifacts(cluster)


def test_archive_supplies_what_the_master_lacks(cluster: Cluster) -> None:
    assert list(cluster.directory.glob("master/logs/*/*.stub")), "some logs are only in the archive"
    shutil.rmtree(cluster.directory / "master/files")
    cluster.start()
    assert_has_logs_and_artifacts(cluster)
