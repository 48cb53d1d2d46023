"""Detects conflicts between the files of matrix jobs, which the list form of `files` merges into one workspace."""

from __future__ import annotations

import hashlib
import posixpath
from collections.abc import Awaitable, Callable, Container, Sequence

from pistage.wire.bundles import BundleEntry, BundleRoot
from pistage.wire.session import StoredFiles

#: Both take a digest in hex, of a bundle or of a block.
ReadIndex = Callable[[str], Awaitable[tuple[BundleRoot, list[BundleEntry]]]]
ReadBlock = Callable[[str], Awaitable[bytes]]


async def find_conflict(received: Sequence[StoredFiles], read_index: ReadIndex, read_block: ReadBlock) -> str | None:
    """Return an error message if jobs of one matrix have different contents at a path, and no counterpart decides."""
    for source in dict.fromkeys(one.source for one in received if one.job):
        jobs = [one for one in received if one.source == source]
        if found := await _compare(jobs, read_index, read_block):
            return found
    return None


async def _compare(jobs: Sequence[StoredFiles], read_index: ReadIndex, read_block: ReadBlock) -> str | None:
    first: dict[str, tuple[StoredFiles, BundleEntry]] = {}
    undecided: dict[StoredFiles, set[str]] = {}  # the paths at which only the contents can differ
    for job in sorted(jobs, key=lambda one: not one.is_counterpart):
        root, entries = await read_index(job.bundle)
        for entry in entries:
            path = posixpath.join(root.top, entry.path)
            other, known = first.setdefault(path, (job, entry))
            if other.bundle == job.bundle or other.is_counterpart != job.is_counterpart:
                continue
            if (entry.kind, entry.size, entry.target) != (known.kind, known.size, known.target):
                return _conflict(path, other, job)
            if entry.size:
                undecided.setdefault(other, set()).add(path)
                undecided.setdefault(job, set()).add(path)
    seen: dict[str, tuple[StoredFiles, bytes]] = {}
    for job, paths in undecided.items():
        for path, digest in (await _fetch_digests(job.bundle, paths, read_index, read_block)).items():
            other, known_digest = seen.setdefault(path, (job, digest))
            if known_digest != digest:
                return _conflict(path, other, job)
    return None


async def _fetch_digests(
    bundle: str, paths: Container[str], read_index: ReadIndex, read_block: ReadBlock
) -> dict[str, bytes]:
    """Hash some files of a bundle, downloading only the blocks that hold them."""
    root, entries = await read_index(bundle)
    digests = {}
    blocks = list(reversed(root.contents))
    offset = 0  # within the current block, which is the last of `blocks`
    content = None  # of the current block, once it is downloaded
    for entry in entries:
        path = posixpath.join(root.top, entry.path)
        left = entry.size
        digest = hashlib.sha256()
        while left and blocks:
            length = min(left, blocks[-1].length - offset)
            if path in paths:
                content = content or await read_block(blocks[-1].name)
                digest.update(content[offset : offset + length])
            left = left - length
            offset = offset + length
            if offset == blocks[-1].length:
                blocks.pop()
                offset = 0
                content = None
        if path in paths:
            digests[path] = digest.digest()
    return digests


def _conflict(path: str, one: StoredFiles, other: StoredFiles) -> str:
    problem = f"{one.job} and {other.job} have different contents at {path if path.isprintable() else repr(path)}"
    hint = f"write files: {{in/: {one.source}}} for a directory per job, or give this task the same matrix"
    return f"{problem}: {hint}"
