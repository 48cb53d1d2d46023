"""Raft log compaction policy: how many applied entries to retain for lagging followers.

All retained entries are held in memory.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from pistage import raft
from pistage.core import limits
from pistage.raft.log import Log

#: The memory budget per retained Raft log entry, on average. An entry that submits one run needs half of this, but an
#: entry that submits a batch can take megabytes.
_ENTRY_BYTES: Final = 2 * limits.KIB
#: Enough entries to cover the installation of an up-to-date snapshot, however few are configured.
AWAITED_ENTRIES_MIN = 10_000


class LogTrimming:
    """Decides when to delete old entries from the Raft log, and how many.

    Each compaction retains the newest `entries_kept` entries, or fewer if the entries are large. The next compaction
    happens when the log has grown by half of that amount.
    """

    def __init__(self, entries_kept: int) -> None:
        self._entries_kept = entries_kept
        # Bytes applied since the last compaction. The initial value forces one, because the size after a restart is
        # unknown.
        self._grown_bytes = entries_kept * _ENTRY_BYTES

    def cut(
        self, log: Log, applied: Sequence[raft.Entry], *, durable: int, forgotten: int, is_awaited: bool = False
    ) -> int | None:
        """Return the index up to which old Raft log entries should be deleted now, or None to delete nothing.

        `applied` holds the entries that were just applied to the state. `durable` is the index up to which the state is
        safely on disk. `forgotten` forces a deletion: entries up to that index are deleted even if the log is within
        its size limits. `is_awaited` means that a master is about to install a snapshot and then needs the log.
        """
        kept = max(self._entries_kept, AWAITED_ENTRIES_MIN if is_awaited else 0)
        bytes_kept = kept * _ENTRY_BYTES
        self._grown_bytes += sum(len(entry.payload) for entry in applied)
        base = log.base.index  # the entries up to this index are already deleted
        through = durable - kept  # deleting through this index leaves `kept` durable entries
        is_large = self._grown_bytes >= bytes_kept // 2
        is_long = through - base >= kept // 2
        is_forced = forgotten > base
        if not (is_large or is_long or is_forced):
            return None
        self._grown_bytes = 0
        # Go back from the newest durable entry, and keep fewer entries if the byte budget runs out.
        first_kept = max(through, base) + 1
        last_kept = max(durable, base)
        size = 0
        for entry in reversed(log.entries(first_kept, last_kept)):
            size += len(entry.payload)
            if size > bytes_kept:
                through = entry.index
                break
        return max(through, forgotten)
