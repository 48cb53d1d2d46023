"""A bounded buffer of recent cluster changes, with at most one entry per changed object."""

from __future__ import annotations

from collections import OrderedDict
from itertools import takewhile
from typing import Final, NamedTuple

from pistage.core import limits
from pistage.value import Mutable

_CHANGES_MAX: Final = 8_192
_BYTES_MAX: Final = 16 * limits.MIB  # total size of the encoded events


class FeedPosition(NamedTuple):
    """How far a client has read in the change feed.

    `number` is the sequence number of the last change that the client received. `entry` is the Raft log index up to
    which the client has received all changes.
    """

    number: int
    entry: int


class ChangedObject(NamedTuple):
    """The key of a changed object: its kind, and either its id or its name and project."""

    kind: str
    id: str
    project: str = ""


class RecentChange(Mutable, kw_only=False):
    """An entry of the change feed: the latest change to one object, such as a run.

    `event` caches the change as a server-sent event. It is None until a client first needs it, and b"" if nothing is to
    be sent.
    """

    number: int  # its sequence number in this master's feed
    index: int  # the Raft log index of the command that made it; one command can make several changes
    thing: ChangedObject
    is_gone: bool
    project: str  # whose listeners get the event; "" for cluster administrators
    event: bytes | None = None
    is_private: bool = False  # visitors of a public project must not get it


class RecentChanges:
    """A bounded buffer of recent cluster changes, from which the change feed is sent to clients.

    It holds only the latest change to each object, such as a run or an agent, because that makes earlier ones obsolete.
    """

    def __init__(self, index: int) -> None:
        self._changes: OrderedDict[ChangedObject, RecentChange] = OrderedDict()
        self._bytes = 0
        # `newest` is the end of the feed, and `_oldest` is the earliest position from which a client can resume.
        self.newest = self._oldest = FeedPosition(0, index)

    def add(
        self, index: int, thing: ChangedObject, *, project: str = "", is_gone: bool = False, is_private: bool = False
    ) -> None:
        """Add an entry to the change feed: the object `thing`, such as a run, was changed or deleted.

        `index` is the Raft log index of the change. If the object's project is not known yet, `set_event` can supply
        the project later.
        """
        if (known := self._changes.pop(thing, None)) is not None:
            self._bytes -= len(known.event or b"")
        self.newest = FeedPosition(self.newest.number + 1, index)
        self._changes[thing] = RecentChange(self.newest.number, index, thing, is_gone, project, is_private=is_private)
        self._forget_oldest()

    def pass_entry(self, index: int) -> None:
        """Advance the change feed's position to the applied Raft log entry `index`, even if that entry produced no
        change for clients.
        """
        self.newest = FeedPosition(self.newest.number, index)

    def restart(self, index: int) -> None:
        """Empty the change feed's buffer and continue from the Raft log index `index`.

        Call this when the changes up to `index` are unknown. Clients can then no longer resume from an earlier
        position, which would make them miss those changes.
        """
        self._changes.clear()
        self._bytes = 0
        self.newest = self._oldest = FeedPosition(self.newest.number + 1, index)

    def set_event(self, change: RecentChange, event: bytes, project: str) -> None:
        """Store the server-sent event for a change, and the change's project, so that the event is encoded only once
        for all clients of the change feed.
        """
        change.event = event
        change.project = project
        if self._changes.get(change.thing) is change:  # it may have been replaced or evicted in the meantime
            self._bytes += len(event)
            self._forget_oldest()

    def position_of(self, index: int) -> FeedPosition | None:
        """Find where a client resumes in the buffer of changes if it has seen all changes up to the Raft log index
        `index`.

        Return None if some later changes were already evicted.
        """
        if index < self._oldest.entry:
            return None
        for change in reversed(self._changes.values()):
            if change.index <= index:
                return FeedPosition(change.number, index)
        return FeedPosition(self._oldest.number, index)

    def since(self, position: FeedPosition) -> list[RecentChange] | None:
        """Return the changes after `position`, oldest first, or None if some of them were evicted."""
        if position.number < self._oldest.number:
            return None
        newer = takewhile(lambda change: change.number > position.number, reversed(self._changes.values()))
        return list(newer)[::-1]

    def _forget_oldest(self) -> None:
        while self._is_over_limit():
            _, change = self._changes.popitem(last=False)
            self._bytes -= len(change.event or b"")
            self._oldest = FeedPosition(change.number, change.index)

    def _is_over_limit(self) -> bool:
        if len(self._changes) > _CHANGES_MAX:
            return True
        return self._bytes > _BYTES_MAX and len(self._changes) > 1  # the newest change stays, however large it is
