"""State databases with enough rows to be worth a vacuum or a transfer in several parts."""

import sqlite3
from contextlib import closing
from pathlib import Path

from pistage import raft
from pistage.master.state.database import StateDatabase
from pistage.wire.entries import pack_command
from tests.support.master.consensus.replicas import a_run

ROWS = 2_000  # each fills a page


def pad(path: Path, *, is_legacy: bool = False, kept: int = ROWS) -> None:
    """Add the table `padding` to a closed state, and delete all but `kept` of its rows.

    With `is_legacy`, the file gets the format of earlier releases, which has no incremental vacuum.
    """
    with closing(sqlite3.connect(path, isolation_level=None)) as db:
        db.execute("PRAGMA synchronous = OFF")
        if is_legacy:
            db.executescript("PRAGMA auto_vacuum = NONE; VACUUM; PRAGMA secure_delete = OFF")
        db.execute("CREATE TABLE padding (text TEXT)")
        db.execute("BEGIN")
        db.executemany("INSERT INTO padding VALUES (?)", ((f"{n:03000}",) for n in range(ROWS)))
        db.execute("DELETE FROM padding WHERE rowid % ?", (ROWS // kept,))
        db.execute("COMMIT")
    path.with_name(f"{path.name}-sums").unlink()


def a_padded_state(path: Path, *, is_legacy: bool = False, kept: int = ROWS) -> StateDatabase:
    path.parent.mkdir(exist_ok=True)
    StateDatabase(path).close()
    pad(path, is_legacy=is_legacy, kept=kept)
    return StateDatabase(path)


def entry_at(index: int) -> raft.Entry:
    return raft.Entry(index=index, term=1, payload=pack_command(a_run(f"r{index:04}")))
