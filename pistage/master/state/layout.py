"""What a master's data directory may hold, and what `cluster join`, `restore` and `recover` do with each entry."""

from __future__ import annotations

from enum import Enum, auto
from pathlib import Path


class OnRepair(Enum):
    """What a repair does with an entry."""

    MOVE_ASIDE = auto()  # it belongs to one member of one group; `recover` makes the new member from it
    KEEP = auto()  # it stays, and a restore beside it needs --replace: a master has worked here
    REUSE = auto()  # it stays, and is of use or of no harm to any master
    DELETE = auto()  # a repair that was killed has left it


class MasterPath(Enum):
    """The entries at the top of the directory. Whoever writes one gets its path here; below it, names are the writer's.

    The optional third value is a glob pattern for files that are named after the entry.
    """

    LOCK = "lock", OnRepair.REUSE
    RAFT_LOG = "raft.db", OnRepair.MOVE_ASIDE, "raft.*"  # with SQLite's files, checksums, raft.mark and raft.new
    STATE = "state", OnRepair.MOVE_ASIDE
    SNAPSHOTS = "snapshots", OnRepair.MOVE_ASIDE
    FOUNDER_ID = "founding", OnRepair.MOVE_ASIDE
    DUPLICATE_URL = "copy-of", OnRepair.MOVE_ASIDE
    KEY_FINGERPRINTS = "key-fingerprints", OnRepair.MOVE_ASIDE
    OUTPUT = "logs", OnRepair.REUSE
    BLOCKS = "files", OnRepair.REUSE
    MIRRORS = "mirrors", OnRepair.REUSE
    CLOCK = "clock", OnRepair.REUSE
    INBOX = "inbox", OnRepair.KEEP  # the senders of these deliveries will not send them again
    RESTORING = "restoring", OnRepair.DELETE
    BEFORE_JOIN = "damaged", OnRepair.KEEP, "damaged-*"  # each of these three gets a time appended
    BEFORE_RESTORE = "before-restore", OnRepair.KEEP, "before-*"
    BEFORE_RECOVERY = "before-recovery", OnRepair.KEEP, "before-*"
    LOST_AND_FOUND = "lost+found", OnRepair.REUSE  # where the directory is the root of a file system

    def __init__(self, file_name: str, on_repair: OnRepair, pattern: str = "") -> None:
        self.file_name, self.on_repair, self._pattern = file_name, on_repair, pattern or file_name

    def within(self, data_dir: Path) -> Path:
        """Its path in this directory."""
        return data_dir / self.file_name

    def find(self, data_dir: Path) -> list[Path]:
        """What the directory has of it."""
        return sorted(data_dir.glob(self._pattern))


def state_path(data_dir: Path, generation: int) -> Path:
    """The state that belongs to a Raft log of this generation."""
    return MasterPath.STATE.within(data_dir) / str(generation) / "state.db"


def find_states(data_dir: Path) -> list[Path]:
    """The states of all generations that are there."""
    return sorted(MasterPath.STATE.within(data_dir).glob("*/state.db"))


def find_entries(data_dir: Path, on_repair: OnRepair) -> list[Path]:
    """What the directory has of the entries that a repair treats in this way."""
    return sorted({path for entry in MasterPath if entry.on_repair is on_repair for path in entry.find(data_dir)})


def find_undeclared(data_dir: Path) -> list[Path]:
    """What the directory has that no master writes."""
    return sorted(set(data_dir.glob("*")).difference(*(entry.find(data_dir) for entry in MasterPath)))
