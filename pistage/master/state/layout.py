"""The layout of a master's data directory, and how `cluster join`, `restore` and `recover` treat each entry."""

from __future__ import annotations

from enum import Enum, auto
from pathlib import Path


class OnRepair(Enum):
    """How `cluster join`, `restore` and `recover` treat an entry of the data directory."""

    # Moved out of the way, because it belongs to one master of one cluster; `recover` builds the new master from it.
    MOVE_ASIDE = auto()
    KEEP = auto()  # left in place; it shows that a master ran here, so a restore needs --replace
    REUSE = auto()  # left in place; useful or harmless to any master
    DELETE = auto()  # left over from an interrupted repair, or made invalid by any repair


class MasterPath(Enum):
    """The top-level files and directories in a master's data directory.

    Each member defines a file name and, optionally, a glob pattern for related files. It also defines whether the
    commands `cluster join`, `restore` and `recover` reuse, preserve, move aside or delete the file.

    Code that writes to the data directory must take its top-level path from this enum, and may choose any names below
    that path.
    """

    LOCK = "lock", OnRepair.REUSE
    # Includes SQLite's side files, checksums, raft.mark and raft.new.
    RAFT_LOG = "raft.db", OnRepair.MOVE_ASIDE, "raft.*"
    STATE = "state", OnRepair.MOVE_ASIDE
    SNAPSHOTS = "snapshots", OnRepair.MOVE_ASIDE
    FOUNDER_ID = "founding", OnRepair.MOVE_ASIDE
    DUPLICATE_URL = "copy-of", OnRepair.MOVE_ASIDE
    KEY_FINGERPRINTS = "key-fingerprints", OnRepair.MOVE_ASIDE
    OUTPUT = "logs", OnRepair.REUSE
    BLOCKS = "files", OnRepair.REUSE
    MIRRORS = "mirrors", OnRepair.REUSE
    CLOCK = "clock", OnRepair.REUSE
    CHECKS = "checks", OnRepair.DELETE  # the progress of full checks, which must start over after a repair
    INBOX = "inbox", OnRepair.KEEP  # webhook senders will not resend these deliveries
    RESTORING = "restoring", OnRepair.DELETE
    RESTORE_JOURNAL = "restore-journal", OnRepair.REUSE
    BEFORE_JOIN = "damaged", OnRepair.KEEP, "damaged-*"  # this directory and the next two get a timestamp suffix
    BEFORE_RESTORE = "before-restore", OnRepair.KEEP, "before-*"
    BEFORE_RECOVERY = "before-recovery", OnRepair.KEEP, "before-*"
    LOST_AND_FOUND = "lost+found", OnRepair.REUSE  # present if the directory is the root of a file system

    def __init__(self, file_name: str, on_repair: OnRepair, pattern: str = "") -> None:
        self.file_name = file_name
        self.on_repair = on_repair
        self._pattern = pattern or file_name

    def within(self, data_dir: Path) -> Path:
        """Return the full path of this file or directory inside the master's data directory `data_dir`."""
        return data_dir / self.file_name

    def find(self, data_dir: Path) -> list[Path]:
        """Return the files and directories in `data_dir` that match this entry's name or glob pattern.

        For example, the Raft log has several files that match `raft.*`.
        """
        return sorted(data_dir.glob(self._pattern))


def state_path(data_dir: Path, generation: int) -> Path:
    """Return the path of the state database with the given generation number.

    The Raft log records which generation is current.
    """
    return MasterPath.STATE.within(data_dir) / str(generation) / "state.db"


def find_states(data_dir: Path) -> list[Path]:
    """Return the path of every `state.db` in a master's data directory.

    There may be several, one in each numbered subdirectory, of which only one is current.
    """
    return sorted(MasterPath.STATE.within(data_dir).glob("*/state.db"))


def find_entries(data_dir: Path, on_repair: OnRepair) -> list[Path]:
    """Return the existing paths in `data_dir` that a repair of the master must handle in a given way.

    The repairs are the commands `cluster join`, `restore` and `recover`. `on_repair` selects the handling, such as
    moving aside or deleting.
    """
    entries = [entry for entry in MasterPath if entry.on_repair is on_repair]
    return sorted({path for entry in entries for path in entry.find(data_dir)})


def find_undeclared(data_dir: Path) -> list[Path]:
    """Return the paths in `data_dir` that are not part of a master's layout."""
    return sorted(set(data_dir.glob("*")).difference(*(entry.find(data_dir) for entry in MasterPath)))
