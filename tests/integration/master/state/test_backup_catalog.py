"""Tests of what a backup's catalog keeps and deletes, with two runs and two artifacts in two packs."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from pistage.master.state.backup_catalog import CHECK_PERIOD, BackupCatalog, PackMember, find_member
from tests.support.databases import open_database

STATE = """
CREATE TABLE run (id, finished_at, output_dropped_at); INSERT INTO run VALUES ('r1', 1, NULL), ('r2', 1, NULL);
CREATE TABLE artifact (bundle); INSERT INTO artifact VALUES ('a1'), ('a2');
"""
PARTS = {"r1": ["r1"], "r2": ["r2"], "a1": ["own", "shared"], "a2": ["shared"]}


@pytest.fixture
def catalog(tmp_path: Path) -> Iterator[BackupCatalog]:
    catalog = BackupCatalog(tmp_path / "catalog.db")
    with closing(catalog.db):
        follow(catalog, tmp_path, STATE)
        for names, size in ((("r1", "r2"), 512), (("own", "shared"), 2048)):
            catalog.record_file(pack := catalog.add_pack(), 2 * size + 1024, 0)
            for index, name in enumerate(names):
                catalog.put(PackMember(name, pack, index * size, size, 0))
        for item, members in PARTS.items():
            for member in members:
                catalog.attach(item, member)
            catalog.complete(item)
        yield catalog


def follow(catalog: BackupCatalog, directory: Path, change: str) -> None:
    with closing(open_database(directory / "state.db")) as state:
        state.executescript(change)
    catalog.follow_state(directory / "state.db")


def contents(catalog: BackupCatalog) -> list[list[str]]:
    return [[member.name for member in catalog.members_of(pack)] for pack, *_ in catalog.packs()]


def pending(catalog: BackupCatalog) -> list[str]:
    return [name for is_run in (True, False) for name, _, _ in catalog.pending(is_run=is_run)]


def test_only_unneeded_data_is_pruned_and_a_half_used_pack_waits_for_its_check(
    catalog: BackupCatalog, tmp_path: Path
) -> None:
    follow(
        catalog,
        tmp_path,
        "UPDATE run SET output_dropped_at = 2 WHERE id = 'r1'; DELETE FROM artifact WHERE bundle = 'a1'",
    )
    assert catalog.prune() == []
    assert (contents(catalog), pending(catalog), catalog.count_runs()) == ([["r2"], ["shared"]], [], 1)
    catalog.record_check(1)
    assert catalog.prune() == [1]
    catalog.remove_pack(1)
    assert contents(catalog) == [["shared"]]


def test_a_pack_that_was_never_written_is_removed(catalog: BackupCatalog) -> None:
    assert [catalog.add_pack()] == catalog.prune()


def test_a_damaged_block_reopens_every_artifact_that_needs_it(catalog: BackupCatalog) -> None:
    catalog.remove("shared")
    assert pending(catalog) == ["a1", "a2"]
    assert (find_member(catalog.db, "shared"), find_member(catalog.db, "own").pack) == (None, 2)
    catalog.complete("a1")
    assert pending(catalog) == ["a2"]


def test_a_run_that_finishes_again_is_saved_again(catalog: BackupCatalog, tmp_path: Path) -> None:
    follow(catalog, tmp_path, "UPDATE run SET finished_at = 2 WHERE id = 'r2'")
    assert pending(catalog) == ["r2"]


def test_packs_are_first_checked_by_different_backups(catalog: BackupCatalog) -> None:
    for _ in range(CHECK_PERIOD - 2):
        catalog.finish()
    catalog.db.rollback()
    assert [is_due for *_, is_due in catalog.packs()] == [False, True]
