"""The in-memory Raft log: the entries that are not yet compacted, and the membership configurations in them."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from operator import attrgetter

from pistage.raft.messages import Entry, EntryKind
from pistage.raft.quorum import EMPTY, Membership
from pistage.value import Frozen

_term = attrgetter("term")


class Base(Frozen):
    """The last log position that a snapshot covers: its index and term, and the membership at that point (§7)."""

    index: int = 0
    term: int = 0
    config: Membership = EMPTY


class Log:
    """A Raft node's in-memory log.

    `base` describes the last entry that compaction discarded, and the entries after it run through `last_index`. Their
    indexes are consecutive, and their terms never decrease. For example, if `base.index` is 10, then `_entries[0]` has
    the log index 11. In general, the log index `i` is at the list position `i - base.index - 1`.
    """

    __slots__ = ("_configs", "_entries", "base")

    def __init__(self, base: Base, entries: Iterable[Entry] = ()) -> None:
        self.base = base
        self._entries: list[Entry] = []
        # (log index, membership) of the base and of each later membership entry, oldest first. It is never empty.
        self._configs = [(base.index, base.config)]
        self.append(tuple(entries))

    @property
    def last_index(self) -> int:
        return self.base.index + len(self._entries)

    @property
    def last_term(self) -> int:
        return self._entries[-1].term if self._entries else self.base.term

    @property
    def config(self) -> Membership:
        """Return the membership in effect: the latest in the log, committed or not (§4.1 of the dissertation)."""
        _index, membership = self._configs[-1]
        return membership

    @property
    def config_index(self) -> int:
        """Return the log index of the membership that is in effect."""
        index, _membership = self._configs[-1]
        return index

    @property
    def config_before(self) -> Membership:
        """Return the cluster membership that preceded the current one.

        It takes effect again if the entry with the latest membership change is removed from the log.
        """
        if len(self._configs) > 1:
            _index, membership = self._configs[-2]
            return membership
        return self.config

    def term_of(self, index: int) -> int | None:
        """Return the term of the entry at `index`, or None if that entry was discarded by compaction or does not exist
        yet.

        The term of the last discarded entry is still known.
        """
        position = index - self.base.index - 1
        if 0 <= position < len(self._entries):
            return self._entries[position].term
        return self.base.term if index == self.base.index else None

    def term_at(self, index: int) -> int:
        """Return the term of the entry at `index`. Raise `ValueError` if the log does not cover it."""
        term = self.term_of(index)
        if term is None:
            raise ValueError(f"{index} is not in {self.base.index}..{self.last_index}")
        return term

    def has(self, index: int, term: int) -> bool:
        """Return whether the log has an entry with this index and term.

        The last entry that compaction discarded also counts.
        """
        return self.term_of(index) == term

    def is_not_newer_than(self, last_index: int, last_term: int) -> bool:
        """Return whether another node's log, which ends at `last_index` and `last_term`, is at least as up to date as
        this log.

        Raft requires this before granting a vote (§5.4.1).
        """
        return (last_term, last_index) >= (self.last_term, self.last_index)

    def entries(self, first: int, last: int, bytes_max: int | None = None) -> tuple[Entry, ...]:
        """Return the Raft log entries from the index `first` to the index `last`, inclusive.

        The result is cut short if the payloads would exceed `bytes_max` bytes, but the first entry is returned
        regardless of its size.
        """
        first_position = first - self.base.index - 1
        last_position = last - self.base.index - 1
        found = tuple(self._entries[first_position : last_position + 1])
        if bytes_max is None:
            return found
        size = 0
        for n, entry in enumerate(found):
            size += len(entry.payload)
            if size > bytes_max and n > 0:
                return found[:n]
        return found

    def newest_at_most(self, term: int, up_to: int) -> int:
        """Find the latest log index at which this log could still match another node's log after a mismatch.

        The result is the index of the last entry whose index is at most `up_to` and whose term is at most `term`. If
        there is no such entry, the result is the index of the last compacted entry.
        """
        count_up_to = min(max(up_to - self.base.index, 0), len(self._entries))  # entries with an index at most `up_to`
        # Terms never decrease, so a binary search counts how many of those entries have a term at most `term`.
        matching_count = bisect_right(self._entries, term, 0, count_up_to, key=_term)
        return self.base.index + matching_count

    def append(self, entries: Sequence[Entry]) -> None:
        """Append entries to the log. A membership entry among them takes effect at once."""
        for entry in entries:
            if entry.index != self.last_index + 1 or entry.term < self.last_term:
                raise ValueError(f"{entry.index}/{entry.term} does not follow {self.last_index}/{self.last_term}")
            self._entries.append(entry)
            if entry.kind is EntryKind.CONFIG:
                self._configs.append((entry.index, Membership.decode(entry.payload)))

    def truncate_from(self, index: int) -> None:
        """Remove the entry at `index` and all later ones. Removing a membership entry restores the previous one."""
        if index <= self.base.index:
            raise ValueError(f"{index} is covered by the state: the log begins after {self.base.index}")
        del self._entries[index - self.base.index - 1 :]
        # Drop each membership whose log index, the first item of its pair, is in the removed range.
        while self._configs[-1][0] >= index:
            self._configs.pop()

    def compact(self, index: int) -> Base:
        """Discard the entries up to and including `index`, which must be in the log.

        Return the log's new base: the index and term of the last discarded entry, and the membership at that point.
        """
        term = self.term_at(index)
        del self._entries[: index - self.base.index]
        # Drop the oldest membership while its successor began at or before `index`. The first pair is then the
        # membership that was in effect at `index`.
        while len(self._configs) > 1 and self._configs[1][0] <= index:
            del self._configs[0]
        self.base = Base(index=index, term=term, config=self._configs[0][1])
        return self.base

    def restart_at(self, base: Base) -> None:
        """Empty the log after a snapshot was installed.

        `base` is the snapshot's last index, term and membership, and new entries follow it.
        """
        self.base = base
        self._entries.clear()
        self._configs = [(base.index, base.config)]
