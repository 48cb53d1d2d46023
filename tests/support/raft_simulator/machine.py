"""A small state machine of registers, with exactly-once requests and a digest of all applied entries.

A payload has one of these forms:

- `REQUEST KEY VALUE AT` is a write. It has the prefix `2 ` if only masters of version 2 support it.
- `~ MASTER VERSION` announces the version that a master supports.
- `^ VERSION` allows commands up to that version from here on.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from hashlib import blake2b
from typing import Protocol, Self

from pistage import raft

KNOWS, RAISE = "~", "^"
_NEW = b"2 "


def version_of(entry: raft.Entry) -> int:
    """Return the version that a master needs to apply this entry."""
    return 2 if entry.payload.startswith(_NEW) else 1


def words_of(payload: bytes) -> list[str]:
    """Return the words of a payload without its version prefix."""
    return payload.removeprefix(_NEW).decode().split(" ")


def write_of(request: str, key: str, value: str, at: int, version: int = 1) -> bytes:
    """Build the payload of a write."""
    return (_NEW if version == 2 else b"") + f"{request} {key} {value} {at}".encode()


class Machine(Protocol):
    """A host's state machine. `index`, `term` and `config` are part of the state, because a snapshot needs them."""

    index: int
    term: int
    config: raft.Membership
    digest: bytes
    at: int  # the newest time in any command
    version: int  # the highest allowed command version
    is_rotten: bool  # the simulator has silently corrupted the state

    @property
    def known(self) -> Mapping[str, int]:
        """Return the version that each master has announced."""

    def apply(self, entry: raft.Entry) -> bool:
        """Apply the next entry, and return whether its request was executed for the first time."""

    def value(self, key: str) -> str: ...

    def rot(self) -> None:
        """Corrupt the state so that it diverges from the log."""

    def copy(self) -> Self:
        """Return a copy that later applies do not change, for crash recovery or for another master."""


MachineFactory = Callable[[raft.Membership], Machine]


class Registers:
    """A key-value state machine."""

    __slots__ = ("at", "config", "digest", "index", "is_rotten", "known", "requests", "term", "values", "version")

    def __init__(self, config: raft.Membership) -> None:
        self.index = self.term = self.at = 0
        self.version = 1
        self.is_rotten = False
        self.config = config
        self.digest = b""
        self.known: dict[str, int] = {}
        self.values: dict[str, str] = {}
        self.requests: dict[str, int] = {}

    def apply(self, entry: raft.Entry) -> bool:
        assert entry.index == self.index + 1, f"{entry.index} applied after {self.index}"
        self.index, self.term = entry.index, entry.term
        is_new = False
        if entry.kind is raft.EntryKind.CONFIG:
            self.config = raft.Membership.decode(entry.payload)
            self.known = {name: version for name, version in self.known.items() if name in self.config.members}
        elif entry.kind is raft.EntryKind.NORMAL:
            is_new = self._write(words_of(entry.payload))
        self.digest = blake2b(b"%b%d %d %b" % (self.digest, entry.index, is_new, entry.payload), digest_size=8).digest()
        return is_new

    def _write(self, words: list[str]) -> bool:
        if words[0] == KNOWS:
            self.known[words[1]] = int(words[2])
        elif words[0] == RAISE:
            self.version = max(self.version, int(words[1]))
        else:
            request, key, value, at = words
            self.at = max(self.at, int(at))
            if request not in self.requests:
                self.requests[request] = self.index
                self.values[key] = value
                return True
        return False

    def value(self, key: str) -> str:
        return self.values.get(key, "")

    def rot(self) -> None:
        self.is_rotten, self.digest = True, b"rotten"

    def copy(self) -> Registers:
        twin = Registers(self.config)
        for name in ("index", "term", "at", "version", "is_rotten", "digest"):
            setattr(twin, name, getattr(self, name))
        twin.known, twin.values, twin.requests = dict(self.known), dict(self.values), dict(self.requests)
        return twin
