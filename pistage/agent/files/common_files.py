"""Finds and writes the files that the artifacts of all jobs of a matrix have in common.

A matrix runs one task as several jobs, such as one for each `os`. A job normally gets the artifact of the job with the
same values. If there is no such job, for example because nothing was built for `os: windows`, the job gets only the
files that all of the artifacts contain.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Sequence

from pistage.agent.runtimes.common.file_trees import FileTree
from pistage.wire.bundles import BundleEntry, FileKind


def common_paths(listings: Sequence[Sequence[BundleEntry]]) -> set[str]:
    """Return the paths that are in each of `listings`, or an empty set if they share only directories."""
    paths = set.intersection(*({entry.path for entry in entries} for entries in listings))
    has_file = any(entry.path in paths and entry.kind is not FileKind.DIRECTORY for entry in listings[0])
    return paths if has_file else set()


async def write_only(
    tree: FileTree, paths: Collection[str], entries: Sequence[BundleEntry], contents: AsyncIterator[bytes]
) -> None:
    """Write those of `entries` that are at `paths`. `contents` has the contents of all entries."""
    await tree.write([entry for entry in entries if entry.path in paths], _contents_at(paths, entries, contents))


async def _contents_at(
    paths: Collection[str], entries: Sequence[BundleEntry], contents: AsyncIterator[bytes]
) -> AsyncIterator[bytes]:
    """Filter `contents`, the concatenated bytes of all `entries`, down to the bytes of the files at `paths`."""
    files = (entry for entry in entries if entry.size)
    left = 0  # bytes of the current file that are still to come
    is_wanted = False
    async for chunk in contents:
        kept = []
        at = 0
        while at < len(chunk):
            if not left:
                file = next(files)
                left = file.size
                is_wanted = file.path in paths
            length = min(left, len(chunk) - at)
            if is_wanted:
                kept.append(chunk[at : at + length])
            at += length
            left -= length
        if kept:
            yield b"".join(kept)
