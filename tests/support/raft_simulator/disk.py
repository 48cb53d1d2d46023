"""A simulated disk: the durable data, and which pending writes survive a crash."""

from __future__ import annotations

from dataclasses import dataclass

from pistage import raft
from tests.support.raft_simulator.machine import Machine


@dataclass(slots=True)
class Write:
    """A `Persist` and, if it installs a snapshot, the staged state."""

    persist: raft.Persist
    staged: Machine | None = None


class Disk:
    """Models `raft.db` and the state's last checkpoint. Each `Persist` is one atomic transaction.

    `flipped_at` marks an entry with a flipped bit, which the checksum chain reveals at the next start.
    """

    __slots__ = ("base", "checkpoint", "entries", "flipped_at", "hard_state")

    def __init__(self, base: raft.Base, checkpoint: Machine) -> None:
        self.hard_state = raft.HardState()
        self.base = base
        self.entries: list[raft.Entry] = []
        self.checkpoint = checkpoint
        self.flipped_at: int | None = None

    @property
    def last_index(self) -> int:
        return self.entries[-1].index if self.entries else self.base.index

    def holds(self, index: int, term: int) -> bool:
        """Return whether this entry is durable, either in the log or in the snapshot that precedes it."""
        at = index - self.base.index
        return at <= 0 or (at <= len(self.entries) and self.entries[at - 1].term == term)

    def write(self, write: Write) -> None:
        persist = write.persist
        if persist.hard_state is not None:
            self.hard_state = persist.hard_state
        if persist.install is not None:
            assert write.staged is not None
            self.base, self.checkpoint = persist.install, write.staged.copy()
            self.entries = []
        if persist.base is not None:
            del self.entries[: persist.base.index - self.base.index]
            self.base = persist.base
        if persist.truncate_from is not None:
            del self.entries[persist.truncate_from - self.base.index - 1 :]
        self.entries.extend(persist.entries)
