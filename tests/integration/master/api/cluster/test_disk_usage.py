"""Disk usage of a master in `GET /api/v1/cluster` and the metrics, and the cost of measuring it."""

import os
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from pistage.background import running
from pistage.master.state import disk_usage
from pistage.master.state.database import Reader
from pistage.master.state.disk_usage import DiskMeter, TreeSize
from tests.support.master.fakes import a_master

KIB = 1_024


def write(path: Path, size_kib: int) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("wb") as file:
        file.write(os.urandom(size_kib * KIB))


@pytest.fixture
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the first measurement for the rest of the test."""
    monkeypatch.setattr(disk_usage, "_CORE_SHARE", 1e-12)


@pytest.mark.usefixtures("patient")
async def test_status_and_metrics_show_each_kind_of_data_from_one_measurement(tmp_path: Path) -> None:
    sizes_kib = {"logs": 400, "artifacts_and_caches": 800, "mirrors": 1_200, "snapshots": 1_600, "other": 2_000}
    async with a_master(tmp_path) as api:
        for directory, size in zip(
            ("logs", "files", "mirrors", "snapshots", "damaged-1"), sizes_kib.values(), strict=True
        ):
            write(tmp_path / directory / "added" / "file", size)
        assert "disk_usage" not in (await api.call("GET", "/api/v1/cluster"))[1]
        _, cluster = await api.call("GET", "/api/v1/cluster?disk=1&each=1")
        usage = cluster["disk_usage"]
        assert cluster["masters"][0]["own"]["disk_usage"] == usage
        used = usage["used_bytes"]
        assert {kind: used[kind] // (400 * KIB) * 400 for kind in sizes_kib} == sizes_kib
        assert used["state"] > 0 and used["raft_log"] > 0 and usage["estimated"] == []

        write(tmp_path / "logs" / "added" / "later", 400)
        async with api.session.get(f"{api.url}/metrics") as answer:
            metrics = await answer.text()
        assert cluster["runs_to_compact"] == 0 and "\npistage_runs_to_compact 0\n" in metrics
        assert all(f'pistage_disk_used_bytes{{kind="{kind}"}} {size}\n' in metrics for kind, size in used.items())


async def test_free_pages_are_reported_apart_from_the_state_in_a_later_measurement(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(disk_usage, "_CORE_SHARE", float("inf"))
    path = tmp_path / "state" / "1" / "state.db"
    path.parent.mkdir(parents=True)
    with closing(sqlite3.connect(path, isolation_level=None)) as db:
        db.execute("CREATE TABLE history AS SELECT randomblob(1000000)")
        reader = Reader(path)
        await reader.open()
        meter = DiskMeter(tmp_path, reader, lambda: 0)
        try:
            async with running(meter.serve()):
                before = await meter.usage()
                db.execute("DELETE FROM history")
                after = await meter.usage()
        finally:
            await reader.close()
    assert before is not None and after is not None
    assert before["used_bytes"]["state_free_pages"] == 0 and before["used_bytes"]["state"] > 1_000_000
    assert after["used_bytes"]["state_free_pages"] > 990_000 and after["used_bytes"]["state"] < 100_000


def test_a_large_tree_is_estimated_from_a_bounded_sample(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for run in range(400):  # later runs are larger, so a sample of the first or last ones would be far off
        write(tmp_path / f"run{run:03}" / "log", 4 + 4 * (run // 100))
    whole, sample = TreeSize(1_000), TreeSize(200)
    exact = whole.of(str(tmp_path))
    visited: list[str] = []

    def lstat(path: str, real: Any = os.lstat) -> Any:
        visited.append(path)
        return real(path)

    with monkeypatch.context() as patched:
        patched.setattr(os, "lstat", lstat)
        estimate = sample.of(str(tmp_path))
    assert (whole.is_estimate, sample.is_estimate) == (False, True)
    assert estimate == pytest.approx(exact, rel=0.15)
    assert len(visited) <= 201


def test_links_and_missing_files_add_no_space(tmp_path: Path) -> None:
    write(tmp_path / "elsewhere" / "file", 400)
    (tmp_path / "link").symlink_to("elsewhere")
    assert TreeSize(10).of(str(tmp_path / "link")) <= 4 * KIB
    assert TreeSize(10).of(str(tmp_path / "deleted")) == 0
