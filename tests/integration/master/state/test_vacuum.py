"""Tests that the state returns its free pages to the file system, and survives a kill at any point of that."""

import random
import shutil
from contextlib import closing
from pathlib import Path

import pytest

from pistage.master.state.checksums import PageChecksums
from pistage.master.state.database import StateDatabase, VacuumResult, connect_reader
from tests.support.master.state_files import a_padded_state, entry_at


@pytest.mark.parametrize("seed", range(2))
def test_kill_during_a_vacuum_loses_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    rng, write = random.Random(seed), PageChecksums._write
    kills: list[tuple[Path, bytes]] = []
    state = a_padded_state(tmp_path / "live" / "state.db", kept=100)
    before = state.path.stat().st_size

    def kill() -> None:
        kills.append((shutil.copytree(state.path.parent, tmp_path / str(len(kills))), state.position.digest))

    def write_after_a_kill(sums: PageChecksums, mark: int) -> None:
        kill()  # the second write of a checkpoint follows the truncation of the file
        write(sums, mark)

    with closing(state), monkeypatch.context() as patch:
        patch.setattr("pistage.master.state.database._VACUUM_STEP_PAGES", 300)
        patch.setattr("pistage.master.state.database._VACUUM_STEP_S", 600)
        patch.setattr(PageChecksums, "_write", write_after_a_kill)
        while state.vacuum() is VacuumResult.UNFINISHED:
            state.apply([entry_at(state.position.index + 1)])
            rng.choice([kill, state.checkpoint, lambda: None])()
    assert state.path.stat().st_size < before / 4
    for directory, digest in kills:
        for _ in range(2):  # the second start verifies the checksums that the first one wrote
            with closing(StateDatabase(directory / "state.db")) as again:
                assert again.position.digest == digest
                assert again._db.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
                assert again._db.execute("SELECT COUNT(*) FROM padding").fetchone() == (100,)


def test_vacuum_waits_for_a_reader_and_then_finishes(tmp_path: Path) -> None:
    with closing(a_padded_state(tmp_path / "state.db", kept=100)) as state:
        before = state.path.stat().st_size
        with closing(connect_reader(state.path)) as reader:
            reader.execute("BEGIN")
            reader.execute("SELECT COUNT(*) FROM padding").fetchall()
            while (result := state.vacuum()) is VacuumResult.UNFINISHED:
                pass
            assert result is VacuumResult.BLOCKED
        while (result := state.vacuum()) is VacuumResult.UNFINISHED:
            pass
        assert (result, state.path.stat().st_size < before / 4) == (VacuumResult.DONE, True)


def test_slow_startup_logs_its_progress(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    a_padded_state(tmp_path / "state.db").close()
    monkeypatch.setattr("pistage.master.state.progress._EVERY_S", 0)
    monkeypatch.setattr("pistage.master.state.database._STEPS_PER_REPORT", 1)
    with caplog.at_level("INFO"):
        StateDatabase(tmp_path / "state.db").close()
    assert f"verifying {tmp_path}/state.db: 1 of 8 MiB" in caplog.messages
    assert f"migrating {tmp_path}/state.db: 0 MiB written" in caplog.messages
