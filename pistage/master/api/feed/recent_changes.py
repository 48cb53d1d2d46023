"""The latest changes of the cluster, one for each thing that changed: a ring of bounded size."""

from __future__ import annotations

from collections import OrderedDict
from itertools import takewhile
from typing import Final, NamedTuple

from pistage.core import limits
from pistage.value import Mutable

_CHANGES_MAX: Final = 8_192
_BYTES_MAX: Final = 16 * limits.MIB  # of the events that are encoded already


class FeedPosition(NamedTuple):
    """How far a listener is: it has the changes up to this number, and so all of the log up to this entry."""

    number: int
    entry: int


class ChangedThing(NamedTuple):
    """What changed: by its id, or by its name and the project in which it has that."""

    kind: str
    id: str
    project: str = ""


class RecentChange(Mutable, kw_only=False):
    """The last change of a thing. `event` is None until somebody needs it, and b"" if there is nothing to say."""

    number: int
    index: int
    thing: ChangedThing
    is_gone: bool
    project: str  # whose listeners get it; "" for operators
    event: bytes | None = None


class RecentChanges:
    """Remembers the last change of each thing. An older one of the same thing is forgotten: its state has passed."""

    def __init__(self, index: int) -> None:
        self._changes: OrderedDict[ChangedThing, RecentChange] = OrderedDict()
        self._bytes = 0
        self.newest = self._oldest = FeedPosition(0, index)

    def add(self, index: int, thing: ChangedThing, *, project: str = "", is_gone: bool = False) -> None:
        """Note that entry `index` of the log changed a thing. The project may be told later, with `set_event`."""
        if (known := self._changes.pop(thing, None)) is not None:
            self._bytes -= len(known.event or b"")
        self.newest = FeedPosition(self.newest.number + 1, index)
        self._changes[thing] = RecentChange(self.newest.number, index, thing, is_gone, project)
        self._forget_oldest()

    def pass_entry(self, index: int) -> None:
        """Note that entry `index` was applied, whatever it changed."""
        self.newest = FeedPosition(self.newest.number, index)

    def restart(self, index: int) -> None:
        """Forget everything, since what changed up to `index` is not known."""
        self._changes.clear()
        self._bytes = 0
        self.newest = self._oldest = FeedPosition(self.newest.number + 1, index)

    def set_event(self, change: RecentChange, event: bytes, project: str) -> None:
        """Keep the event of a change for the other listeners."""
        change.event, change.project = event, project
        if self._changes.get(change.thing) is change:
            self._bytes += len(event)
            self._forget_oldest()

    def position_of(self, index: int) -> FeedPosition | None:
        """The position of a listener that has everything up to that entry; None if it has missed too much."""
        if index < self._oldest.entry:
            return None
        for change in reversed(self._changes.values()):
            if change.index <= index:
                return FeedPosition(change.number, index)
        return FeedPosition(self._oldest.number, index)

    def since(self, position: FeedPosition) -> list[RecentChange] | None:
        """The changes after a position, the oldest first; None if some are forgotten."""
        if position.number < self._oldest.number:
            return None
        newer = takewhile(lambda change: change.number > position.number, reversed(self._changes.values()))
        return list(newer)[::-1]

    def _forget_oldest(self) -> None:
        while len(self._changes) > _CHANGES_MAX or (self._bytes > _BYTES_MAX and len(self._changes) > 1):
            _, change = self._changes.popitem(last=False)
            self._bytes -= len(change.event or b"")
            self._oldest = FeedPosition(change.number, change.index)
