"""A small size-limited cache for recently computed values."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Generic, TypeVar

T = TypeVar("T")
_LARGEST_SHARE = 16  # one value may take at most 1/16 of the capacity
_BYTES_MIN = 1_024  # every value counts as at least this size


class BoundedCache(Generic[T]):
    """A cache of small values that is cleared completely when it is full.

    Threads may share it, provided that a key always maps to the same value.
    """

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._values: dict[Hashable, T] = {}
        self._bytes = 0

    def get(self, key: Hashable) -> T | None:
        return self._values.get(key)

    def keep(self, key: Hashable, value: T, size_bytes: int) -> None:
        """Add `value` to the cache under `key`, unless it is too large. A full cache is cleared first.

        `size_bytes` estimates the entry's size: the length of the text that the value was computed from, including the
        key.
        """
        size_bytes = max(size_bytes, _BYTES_MIN)
        if size_bytes * _LARGEST_SHARE > self._bytes_max:
            return
        if self._bytes + size_bytes > self._bytes_max:
            self._values, self._bytes = {}, 0
        self._values[key] = value
        self._bytes += size_bytes
