"""In-memory caches that are bounded in bytes.

Use these for anything derived from users' text. `functools.lru_cache` and the cache of `re` count only entries.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Hashable
from functools import wraps

from pistage.core import limits

_LARGEST_SHARE = 16  # by default, one value may take at most 1/16 of the capacity
_BYTES_MIN = 1_024  # every value counts as at least this size
_SHORT_REGEX_CHARS = 512  # the cache of `re` holds 512 expressions, which take a few MiB at this length


class BoundedCache[T]:
    """A cache that evicts the entries that were not used recently.

    Entries are kept in two generations, each with half of the capacity. When the young one is full, it replaces the
    old one. This needs no lock, so threads may share the cache, provided that a key always maps to the same value.
    """

    def __init__(self, bytes_max: int, *, entry_bytes_max: int | None = None) -> None:
        self._generation_bytes_max = bytes_max // 2
        self._entry_bytes_max = min(entry_bytes_max or bytes_max // _LARGEST_SHARE, self._generation_bytes_max)
        self._young: dict[Hashable, tuple[T, int]] = {}  # key -> (value, size in bytes)
        self._old: dict[Hashable, tuple[T, int]] = {}
        self._young_bytes = 0

    def get(self, key: Hashable) -> T | None:
        entry = self._young.get(key)
        if entry is None:
            entry = self._old.pop(key, None)
            if entry is None:
                return None
            self.keep(key, *entry)  # a used entry moves to the young generation
        value, _size_bytes = entry
        return value

    def keep(self, key: Hashable, value: T, size_bytes: int) -> None:
        """Add `value` to the cache under `key`, unless it is too large.

        `size_bytes` estimates the entry's size: the length of the text that the value was computed from, including the
        key.
        """
        size_bytes = max(size_bytes, _BYTES_MIN)
        if size_bytes > self._entry_bytes_max:
            return
        if self._young_bytes + size_bytes > self._generation_bytes_max:
            self._old, self._young, self._young_bytes = self._young, {}, 0  # the old generation is dropped
        self._young[key] = value, size_bytes
        self._young_bytes += size_bytes


def memoized[**P, T](bytes_max: int) -> Callable[[Callable[P, T]], Callable[P, T]]:
    """Cache the results of a pure function, for arguments with a total size of at most `bytes_max`.

    The size of an entry is estimated from the `repr` of the arguments. The arguments must therefore show their whole
    content in `repr`, and a result must not be much larger than its arguments. The arguments must also be hashable.
    """

    def decorate(function: Callable[P, T]) -> Callable[P, T]:
        results = BoundedCache[tuple[T]](bytes_max)  # in a tuple, because a result may be None

        @wraps(function)
        def cached(*arguments: P.args, **keywords: P.kwargs) -> T:
            key = (arguments, *keywords.items())
            if (result := results.get(key)) is None:
                result = (function(*arguments, **keywords),)
                results.keep(key, result, len(repr(key).encode()))
            return result[0]

        return cached

    return decorate


@memoized(2 * limits.MIB)
def compile_regex(text: str, flags: int = 0) -> re.Pattern[str]:
    """Compile a regular expression that contains users' text, and keep a long one out of the cache of `re`."""
    compiled = re.compile(text, flags)
    if len(text) > _SHORT_REGEX_CHARS:
        re.purge()
    return compiled
