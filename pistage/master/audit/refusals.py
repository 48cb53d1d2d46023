"""Aggregates rejected requests for the audit log, with bounded memory and a bounded number of entries.

Two rejections are of the same "kind" if they have the same user, credential, address, project, action, target and
details. Each kind has one counter, its "tally". The first rejection of a kind is written immediately. Repeats are
counted, and the delay between their entries doubles each time.

The "sender" of a request is its user, or its address if there is no user. Each sender belongs to one of three "pools"
(see `_Pool`). Senders and pools both have a limit on their number of kinds, so a flood from one sender cannot crowd out
the rejections of others.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from enum import Enum, auto
from typing import Final

from pistage.core.commands import AuditEntry, AuditOutcome
from pistage.value import Mutable, replace

#: The action recorded for rejections beyond the limits, which are only counted.
OTHER: Final = "other"
KINDS_OF_SENDER_MAX: Final = 10
KINDS_OF_POOL_MAX: Final = 100
_NO_PARTICULAR_SENDER: Final = ""
_PAUSE_MIN_MS: Final = 1_000
#: Longest delay between entries. A kind of rejection that does not recur for this long is discarded.
PAUSE_MAX_MS: Final = 600_000


class _Pool(Enum):
    """A category of clients whose rejected requests are counted for the audit log.

    Each category has its own limit on counters, so that unauthenticated clients cannot use up the counters for
    authenticated users.
    """

    CALLERS = auto()  # authenticated callers, by name
    NAMES = auto()  # unauthenticated, by the user or webhook name that they failed to authenticate as
    STRANGERS = auto()  # anonymous senders, by address


_Sender = tuple[_Pool, str]  # the pool, and the user name or address
_Kind = tuple[object, ...]  # see `_kind_of`


class _Tally(Mutable, kw_only=False):
    sender: _Sender
    entry: AuditEntry
    count: int = 0  # rejections not yet written to the audit log
    first_ms: int = 0  # time of the first of those rejections
    written_ms: int = 0  # time at which this kind was last written
    pause_ms: int = 0  # delay from `written_ms` until it may be written again


class RejectionCounter:
    """Counters of rejected requests that have not been written to the audit log yet.

    Call `due`, write the entries that it returns, and pass them to `written`. Times are milliseconds UTC.
    """

    def __init__(self) -> None:
        self._tallies: dict[_Kind, _Tally] = {}
        self._kinds_per_sender: Counter[_Sender] = Counter()
        self._kinds_per_pool: Counter[_Pool] = Counter()

    def __len__(self) -> int:
        return len(self._tallies)

    def count(self, entry: AuditEntry, now_ms: int) -> None:
        """Count a rejected request, so that repeated rejections can be reported in one audit log entry.

        There is one counter for each kind of rejection. To bound memory, kinds are merged when there are too many
        counters. If one client has too many, the requested action is no longer recorded. If a whole category of
        clients, such as anonymous ones, has too many, the client is not recorded either.
        """
        tally = self._tallies.get(_kind_of(entry)) or self._new_tally(entry)
        if not tally.count:
            tally.first_ms = now_ms
        tally.count += 1

    def _new_tally(self, entry: AuditEntry) -> _Tally:
        """Return the tally for a new kind of rejection: its own, or a shared one if a limit has been reached."""
        sender = _sender_of(entry)
        pool, name = sender
        if self._kinds_per_sender[sender] >= KINDS_OF_SENDER_MAX:
            # Record only who sent the request.
            recorded = _other(address=name) if pool is _Pool.STRANGERS else _other(user=name)
        else:
            recorded = entry
        needs_new_tally = _kind_of(recorded) not in self._tallies
        if needs_new_tally and self._kinds_per_pool[pool] >= KINDS_OF_POOL_MAX:
            # Record only that some request was rejected.
            return self._tally_for(_other(), sender=(pool, _NO_PARTICULAR_SENDER))
        return self._tally_for(recorded, sender)

    def _tally_for(self, entry: AuditEntry, sender: _Sender) -> _Tally:
        """Return the tally for the kind of `entry`. If none exists, add one that counts against `sender`."""
        pool, _ = sender
        kind = _kind_of(entry)
        if kind not in self._tallies:
            self._tallies[kind] = _Tally(sender, entry)
            self._kinds_per_sender[sender] += 1
            self._kinds_per_pool[pool] += 1
        return self._tallies[kind]

    def due(self, now_ms: int, *, is_last: bool = False) -> list[AuditEntry]:
        """Return audit log entries for the counted rejections whose waiting period has passed.

        If `is_last` is set, as on shutdown, all counted rejections are included regardless of the wait.
        """
        self._forget(now_ms)
        entries = []
        for tally in self._tallies.values():
            has_waited = abs(now_ms - tally.written_ms) >= tally.pause_ms  # `abs`, as the clock may be set back
            if tally.count and (is_last or has_waited):
                entries.append(replace(tally.entry, count=tally.count, first_at=tally.first_ms))
        return entries

    def written(self, entries: Sequence[AuditEntry], now_ms: int) -> None:
        """Note that counts of rejected requests are now in the audit log, so they are not reported twice.

        `entries` are the audit log entries that were written. They must come from a call of `due` with the same
        `now_ms`.
        """
        for entry in entries:
            tally = self._tallies[_kind_of(entry)]
            tally.count -= entry.count
            tally.first_ms = tally.written_ms = now_ms
            tally.pause_ms = min(max(_PAUSE_MIN_MS, 2 * tally.pause_ms), PAUSE_MAX_MS)

    def _forget(self, now_ms: int) -> None:
        """Discard the tallies that have had nothing to write for `PAUSE_MAX_MS`."""
        for kind, tally in list(self._tallies.items()):
            if not tally.count and abs(now_ms - tally.written_ms) >= PAUSE_MAX_MS:
                del self._tallies[kind]
                self._kinds_per_sender[tally.sender] -= 1
                pool, _ = tally.sender
                self._kinds_per_pool[pool] -= 1
        self._kinds_per_sender = +self._kinds_per_sender  # unary plus drops the senders whose count is zero


def _sender_of(entry: AuditEntry) -> _Sender:
    if entry.user:
        pool = _Pool.CALLERS if entry.credential else _Pool.NAMES
        return pool, entry.user
    return _Pool.STRANGERS, entry.address


def _kind_of(entry: AuditEntry) -> _Kind:
    who = (entry.user, entry.credential, entry.address)
    return (*who, entry.project, entry.action, entry.target, *entry.details.items())


def _other(*, user: str = "", address: str = "") -> AuditEntry:
    return AuditEntry(user=user, address=address, action=OTHER, outcome=AuditOutcome.REFUSED)
