"""Stores the highest Raft term for which this master has accepted a leader's log replication, in the file `term`.

The master rejects logs from the leaders of lower terms, even after a restart.
"""

from __future__ import annotations

from pathlib import Path

from pistage import platforms
from pistage.errors import Code, PistageError
from pistage.master.state.directories import sync_directory


def promised_term(directory: Path) -> int:
    """Read the Raft term below which this master rejects replicated logs, or return 0 if none is stored.

    Raises PistageError `storage` if the file is damaged.
    """
    path = directory / "term"
    try:
        return int(path.read_text())
    except FileNotFoundError:
        return 0
    except (OSError, ValueError) as error:
        raise PistageError(Code.STORAGE, f"{path} is damaged: {error}") from None


def write_promise(directory: Path, term: int) -> None:
    """Durably replace the promised Raft term. Raises OSError if the write fails."""
    fresh = directory / "term.new"
    with fresh.open("w") as file:
        file.write(f"{term}\n")
        file.flush()
        platforms.sync_file(file.fileno())
    fresh.replace(directory / "term")
    sync_directory(directory)
