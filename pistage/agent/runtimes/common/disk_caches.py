"""The interface through which an agent frees disk space in its caches.

These contain images, copies of Git repositories, installed packages and the data of step caches.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Sequence
from pathlib import Path
from typing import Protocol, runtime_checkable

from pistage.value import Frozen

#: Returns the image names of all attempts on the agent, including those of steps that have not started.
NeededImages = Callable[[], Collection[str]]


class CachedItem(Frozen):
    """An entry of a disk cache, such as an image, that was unused when listed and is a candidate for eviction.

    Calling `evict` removes it. If the entry is in use again by then, `evict` does nothing and returns False.
    """

    name: str
    used_ns: int  # time of last use, by the wall clock
    evict: Callable[[], Awaitable[bool]]


class DiskCache(Frozen):
    """A cache from which the agent can evict items to free disk space.

    `directory` shows which file system the cache occupies, and is None if the agent cannot access that location.
    Listing and evicting items must work on a full disk. Both may raise OSError or ExecutionError.
    """

    directory: Path | None
    list_unused: Callable[[], Awaitable[Sequence[CachedItem]]]
    has_layer_caches: bool = False  # the items are the layer caches of image builds


@runtime_checkable
class CachingRuntime(Protocol):
    """A runtime that caches images or packages on the agent's machine."""

    def disk_caches(self, needed: NeededImages) -> Sequence[DiskCache]:
        """Return the runtime's disk caches, such as pulled images, from which the agent can evict entries to free
        space.

        Call this only after `open`.
        """
