"""Retries an upload whose files change while they are read, and handles files that never stop changing."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from typing import Final

from pistage.agent.runtimes.common.contract import FileChangedError
from pistage.agent.runtimes.common.file_trees import display_path
from pistage.wire.bundles import BundleEntry

_TRIES: Final = 4
_CHANGES_MAX: Final = 1  # one change is normal: the file may just have been completed
_RETRY_DELAY_S: Final = 0.5

#: Decides what to store of a file that keeps changing, given its earlier sizes. Returning None omits the file.
Settle = Callable[[BundleEntry, Sequence[int]], BundleEntry | None]


async def store_when_stable(
    find: Callable[[], Awaitable[Sequence[BundleEntry]]],
    store: Callable[[Sequence[BundleEntry]], Awaitable[None]],
    settle: Settle,
) -> list[str]:
    """Upload files that may still be changing, and start over if a file changes during the upload.

    The callback `find` lists the files, and `store` uploads them. `settle` decides how to treat a file that keeps
    changing, and may omit that file.

    Return the omitted paths. Raises FileChangedError if a file still changes during the last try.
    """
    sizes: dict[str, list[int]] = defaultdict(list)  # each file's size before each of its changes
    entries = await find()
    for _ in range(_TRIES - 1):
        with suppress(FileChangedError):
            return await _store_settled(entries, sizes, store, settle)
        await asyncio.sleep(_RETRY_DELAY_S)
        before = {entry.path: entry for entry in entries}
        entries = await find()
        for entry in entries:
            previous = before.get(entry.path)
            if entry.size and entry != previous:
                sizes[entry.path].append(0 if previous is None else previous.size)
    return await _store_settled(entries, sizes, store, settle)


async def _store_settled(
    entries: Sequence[BundleEntry],
    sizes: Mapping[str, Sequence[int]],
    store: Callable[[Sequence[BundleEntry]], Awaitable[None]],
    settle: Settle,
) -> list[str]:
    """Store the files, letting `settle` decide on those that changed too often. Return the omitted paths."""
    settled = {
        entry.path: settle(entry, sizes[entry.path]) if len(sizes.get(entry.path, ())) > _CHANGES_MAX else entry
        for entry in entries
    }
    await store([entry for entry in settled.values() if entry is not None])
    return [display_path(path) for path, entry in settled.items() if entry is None]
