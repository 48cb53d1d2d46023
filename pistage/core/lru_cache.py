"""Values that were made recently, kept so that they need not be made again."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Generic, TypeVar

T = TypeVar("T")
_LARGEST_SHARE = 16  # of all the room, for one value
_BYTES_MIN = 1_024  # what the smallest value counts as


class Recent(Generic[T]):
    """Keeps small values, and forgets all of them when it is full. Threads may share it, if a key has one value."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._values: dict[Hashable, T] = {}
        self._bytes = 0

    def get(self, key: Hashable) -> T | None:
        return self._values.get(key)

    def keep(self, key: Hashable, value: T, size_bytes: int) -> None:
        """Keep the value, unless it is large. `size_bytes` is that of its text, with the key."""
        size_bytes = max(size_bytes, _BYTES_MIN)
        if size_bytes * _LARGEST_SHARE > self._bytes_max:
            return
        if self._bytes + size_bytes > self._bytes_max:
            self._values, self._bytes = {}, 0
        self._values[key] = value
        self._bytes += size_bytes
