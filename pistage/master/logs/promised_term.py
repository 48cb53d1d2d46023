"""Persists the Raft term below which this master has promised to reject replicated logs, in the file `term`."""

from __future__ import annotations

import os
from pathlib import Path

from pistage.errors import Code, PistageError
from pistage.master.state.directories import sync_directory


def promised_term(directory: Path) -> int:
    """Return the promised Raft term, or 0 if there is none. Raises PistageError `storage` if the file is damaged."""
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
        os.fsync(file.fileno())
    fresh.replace(directory / "term")
    sync_directory(directory)
