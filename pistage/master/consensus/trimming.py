"""How much of the log is kept behind the durable state, for masters that are behind. All of it is in memory."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from pistage import raft
from pistage.core import limits
from pistage.raft.log import Log

#: What the kept entries may have on average. Those of single runs have half of it, that of a batch can have megabytes.
_ENTRY_BYTES: Final = 2 * limits.KIB


class LogTrimming:
    """Keeps `entries_kept` entries, and fewer if they are large. The log grows by half of that between two trims."""

    def __init__(self, entries_kept: int) -> None:
        self._entries_kept, self._bytes_kept = entries_kept, entries_kept * _ENTRY_BYTES
        self._grown_bytes = self._bytes_kept  # since the last trim; what an earlier process left is not known

    def cut(self, log: Log, applied: Sequence[raft.Entry], *, durable: int, forgotten: int) -> int | None:
        """The index through which to drop the log once these entries are applied; None if it stays as it is.

        The state is `durable` up to that index, and nothing up to `forgotten` may be kept.
        """
        self._grown_bytes += sum(len(entry.payload) for entry in applied)
        base, through = log.base.index, durable - self._entries_kept
        is_large = self._grown_bytes >= self._bytes_kept // 2
        if not (is_large or forgotten > base or through - base >= self._entries_kept // 2):
            return None
        self._grown_bytes = size = 0
        for entry in reversed(log.entries(max(through, base) + 1, max(durable, base))):
            size += len(entry.payload)
            if size > self._bytes_kept:
                through = entry.index
                break
        return max(through, forgotten)
