"""Tunes malloc and the garbage collector for processes that run a master or an agent."""

from __future__ import annotations

import ctypes
import gc
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from pistage.core import limits

# Constants from malloc.h.
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
_M_ARENA_MAX = -8
_KEPT_BYTES: Final = 32 * limits.MIB  # the maximum that glibc accepts for both thresholds
_ARENAS_MAX: Final = 2


@contextmanager
def long_lived() -> Iterator[None]:
    """Pause garbage collection during the block, then exempt all existing objects from future collections.

    Use this around imports, whose objects never become garbage.
    """
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


def keep_freed_memory() -> None:
    """Let malloc retain up to 32 MiB of freed memory in each of two arenas. Do nothing without glibc.

    Log transfer allocates buffers of 256 KiB to 4 MiB. By default, malloc maps and unmaps each buffer of that size, so
    the kernel must create, zero and remove every page. This was measured at a third of the CPU time of log transfer.

    The thresholds apply to each arena, and by default glibc creates up to eight arenas for each CPU. The process would
    then grow whenever one more thread handles a large buffer. Call this before any thread starts.
    """
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)  # musl has neither this call nor such a threshold
    if mallopt is not None:
        mallopt(_M_MMAP_THRESHOLD, _KEPT_BYTES)
        mallopt(_M_TRIM_THRESHOLD, _KEPT_BYTES)
        mallopt(_M_ARENA_MAX, _ARENAS_MAX)
