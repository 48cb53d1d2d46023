"""Detects conflicts between the files of matrix jobs, which the list form of `files` merges into one workspace.

Two jobs conflict if they have different contents at the same path. A counterpart is a job with the same matrix values
as the receiving job. Its files win, so other jobs cannot conflict at a path that a counterpart has.
"""

from __future__ import annotations

import hashlib
import posixpath
from collections.abc import Awaitable, Callable, Container, Sequence

from pistage.wire.bundles import BundleEntry, BundleRoot, FileBlock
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
    first_by_path: dict[str, tuple[StoredFiles, BundleEntry]] = {}  # the first job with the path, and its entry
    paths_to_hash: dict[StoredFiles, set[str]] = {}  # the paths at which only the contents can differ
    for job in sorted(jobs, key=lambda job: not job.is_counterpart):  # counterparts first
        root, entries = await read_index(job.bundle)
        for entry in entries:
            path = posixpath.join(root.top, entry.path)
            first_job, first_entry = first_by_path.setdefault(path, (job, entry))
            is_same_bundle = first_job.bundle == job.bundle  # also true if this job is the first with the path
            counterpart_wins = first_job.is_counterpart != job.is_counterpart
            if is_same_bundle or counterpart_wins:
                continue
            if (entry.kind, entry.size, entry.target) != (first_entry.kind, first_entry.size, first_entry.target):
                return _conflict(path, first_job, job)
            if entry.size:
                paths_to_hash.setdefault(first_job, set()).add(path)
                paths_to_hash.setdefault(job, set()).add(path)
    return await _compare_contents(paths_to_hash, read_index, read_block)


async def _compare_contents(
    paths_to_hash: dict[StoredFiles, set[str]], read_index: ReadIndex, read_block: ReadBlock
) -> str | None:
    """Hash the files that `paths_to_hash` lists for each job, and describe the first path whose hashes differ."""
    first_by_path: dict[str, tuple[StoredFiles, bytes]] = {}  # the first job with the path, and the file's hash
    for job, paths in paths_to_hash.items():
        for path, digest in (await _fetch_digests(job.bundle, paths, read_index, read_block)).items():
            first_job, first_digest = first_by_path.setdefault(path, (job, digest))
            if first_digest != digest:
                return _conflict(path, first_job, job)
    return None


async def _fetch_digests(
    bundle: str, paths: Container[str], read_index: ReadIndex, read_block: ReadBlock
) -> dict[str, bytes]:
    """Hash some files of a bundle, downloading only the blocks that hold them.

    The contents of all files are concatenated in the order of the entries, and then cut into blocks.
    """
    root, entries = await read_index(bundle)
    contents = _ContentCursor(root, read_block)
    digests = {}
    for entry in entries:
        path = posixpath.join(root.top, entry.path)
        if path in paths:
            digests[path] = await contents.hash_next(entry.size)
        else:
            contents.skip(entry.size)
    return digests


class _ContentCursor:
    """A position in the contents of a bundle. A block is downloaded only when bytes of it are hashed."""

    def __init__(self, root: BundleRoot, read_block: ReadBlock) -> None:
        self._read_block = read_block
        self._blocks = iter(root.contents)
        self._block = next(self._blocks, None)  # None after the last block
        self._offset = 0  # within `_block`
        self._content = b""  # of `_block`, once it is downloaded

    async def hash_next(self, size: int) -> bytes:
        """Move past the next `size` bytes, which may span several blocks, and return their SHA-256."""
        digest = hashlib.sha256()
        while size and self._block is not None:
            length = min(size, self._block.length - self._offset)
            if not self._content:
                self._content = await self._read_block(self._block.name)
            digest.update(self._content[self._offset : self._offset + length])
            self._advance(self._block, length)
            size -= length
        return digest.digest()

    def skip(self, size: int) -> None:
        while size and self._block is not None:
            length = min(size, self._block.length - self._offset)
            self._advance(self._block, length)
            size -= length

    def _advance(self, block: FileBlock, length: int) -> None:
        """Move `length` bytes forward in the current `block`, and on to the next block at its end."""
        self._offset += length
        if self._offset == block.length:
            self._block = next(self._blocks, None)
            self._offset = 0
            self._content = b""


def _conflict(path: str, one: StoredFiles, other: StoredFiles) -> str:
    problem = f"{one.job} and {other.job} have different contents at {path if path.isprintable() else repr(path)}"
    hint = f"write files: {{in/: {one.source}}} for a directory per job, or give this task the same matrix"
    return f"{problem}: {hint}"
