"""The interface of what an agent keeps on a disk and can fetch again: images, mirrors, packages and blocks."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Sequence
from pathlib import Path
from typing import Protocol, runtime_checkable

from pistage.value import Frozen

#: Returns the names of the images of all attempts that the agent has now, also of steps that have not begun.
NeededImages = Callable[[], Collection[str]]


class CachedItem(Frozen):
    """An item that was unused when it was listed. `evict` returns False, and keeps it, if it is in use by then."""

    name: str
    used_ns: int  # by the machine's clock
    evict: Callable[[], Awaitable[bool]]


class DiskCache(Frozen):
    """Items of one kind on the file system of `directory`, which is None if the agent cannot see it.

    Listing and evicting need no free space, and raise OSError or ExecutionError.
    """

    directory: Path | None
    list_unused: Callable[[], Awaitable[Sequence[CachedItem]]]


@runtime_checkable
class CachingRuntime(Protocol):
    """A runtime that keeps images or packages. On Kubernetes the kubelet does that."""

    def disk_caches(self, needed: NeededImages) -> Sequence[DiskCache]:
        """Its caches, once it is open."""
