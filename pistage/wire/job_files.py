"""Detects conflicts between the files of matrix jobs, which the list form of `files` merges into one workspace.

Two jobs conflict if they have different contents at the same path. A counterpart is a job with the same matrix values
as the receiving job. Its files win, so other jobs cannot conflict at a path that a counterpart has.
"""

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
    """Return an error message for the first conflict between jobs of one matrix, or None if there is none."""
    for source in dict.fromkeys(one.source for one in received if one.job):
        jobs = [one for one in received if one.source == source]
        if found := await _compare(jobs, read_index, read_block):
            return found
    return None


async def _compare(jobs: Sequence[StoredFiles], read_index: ReadIndex, read_block: ReadBlock) -> str | None:
    """Describe the first conflict between the jobs of one matrix, or return None.

    The file lists are compared first. Contents are downloaded only for files whose kind, size and target match.
    """
    first: dict[str, tuple[StoredFiles, BundleEntry]] = {}  # by path: the first job that has it, and its entry
    undecided: dict[StoredFiles, set[str]] = {}  # the paths at which only the contents can differ
    for job in sorted(jobs, key=lambda one: not one.is_counterpart):  # counterparts first
        root, entries = await read_index(job.bundle)
        for entry in entries:
            path = posixpath.join(root.top, entry.path)
            other, known = first.setdefault(path, (job, entry))
            is_same_bundle = other.bundle == job.bundle  # also true if this job is the first with the path
            counterpart_wins = other.is_counterpart != job.is_counterpart
            if is_same_bundle or counterpart_wins:
                continue
            if (entry.kind, entry.size, entry.target) != (known.kind, known.size, known.target):
                return _conflict(path, other, job)
            if entry.size:
                undecided.setdefault(other, set()).add(path)
                undecided.setdefault(job, set()).add(path)
    return await _compare_contents(undecided, read_index, read_block)


async def _compare_contents(
    undecided: dict[StoredFiles, set[str]], read_index: ReadIndex, read_block: ReadBlock
) -> str | None:
    """Hash the files that `undecided` lists for each job, and describe the first path whose hashes differ."""
    seen: dict[str, tuple[StoredFiles, bytes]] = {}  # by path: the first job that has it, and the file's hash
    for job, paths in undecided.items():
        for path, digest in (await _fetch_digests(job.bundle, paths, read_index, read_block)).items():
            other, known_digest = seen.setdefault(path, (job, digest))
            if known_digest != digest:
                return _conflict(path, other, job)
    return None


async def _fetch_digests(
    bundle: str, paths: Container[str], read_index: ReadIndex, read_block: ReadBlock
) -> dict[str, bytes]:
    """Hash some files of a bundle, downloading only the blocks that hold them.

    The contents of all files are concatenated in the order of the entries, and then cut into blocks.
    """
    root, entries = await read_index(bundle)
    digests = {}
    blocks = iter(root.contents)
    block = next(blocks, None)  # the current block, or None after the last one
    offset = 0  # within the current block
    content = None  # of the current block, once it is downloaded
    for entry in entries:
        path = posixpath.join(root.top, entry.path)
        left = entry.size
        digest = hashlib.sha256()
        while left and block is not None:  # a file may span several blocks
            length = min(left, block.length - offset)
            if path in paths:
                if not content:
                    content = await read_block(block.name)
                digest.update(content[offset : offset + length])
            left = left - length
            offset = offset + length
            if offset == block.length:
                block = next(blocks, None)
                offset = 0
                content = None
        if path in paths:
            digests[path] = digest.digest()
    return digests


def _conflict(path: str, one: StoredFiles, other: StoredFiles) -> str:
    problem = f"{one.job} and {other.job} have different contents at {path if path.isprintable() else repr(path)}"
    hint = f"write files: {{in/: {one.source}}} for a directory per job, or give this task the same matrix"
    return f"{problem}: {hint}"
