"""Detects conflicts between the files of matrix jobs, which the list form of `files` merges into one workspace."""

from __future__ import annotations

import hashlib
import posixpath
from collections.abc import Container, Sequence

from pistage.agent.files.transfers import FileTransfers
from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.common.file_trees import display_path
from pistage.core.plans.plan import FailureClass
from pistage.wire import StoredFiles
from pistage.wire.bundles import BundleEntry


async def refuse_conflicts(received: Sequence[StoredFiles], transfers: FileTransfers) -> None:
    """Raise ExecutionError if jobs of one matrix have different contents at a path, and no counterpart decides."""
    for source in dict.fromkeys(one.source for one in received if one.job):
        await _compare([one for one in received if one.source == source], transfers)


async def _compare(jobs: Sequence[StoredFiles], transfers: FileTransfers) -> None:
    first: dict[str, tuple[StoredFiles, BundleEntry]] = {}
    undecided: dict[StoredFiles, set[str]] = {}  # the paths at which only the contents can differ
    for job in sorted(jobs, key=lambda one: not one.is_counterpart):
        root, entries = await transfers.read_index(job.bundle)
        for entry in entries:
            path = posixpath.join(root.top, entry.path)
            other, known = first.setdefault(path, (job, entry))
            if other.bundle == job.bundle or other.is_counterpart != job.is_counterpart:
                continue
            if (entry.kind, entry.size, entry.target) != (known.kind, known.size, known.target):
                raise _conflict(path, other, job)
            for one in (other, job) if entry.size else ():
                undecided.setdefault(one, set()).add(path)
    seen: dict[str, tuple[StoredFiles, bytes]] = {}
    for job, paths in undecided.items():
        for path, digest in (await _fetch_digests(job.bundle, paths, transfers)).items():
            if seen.setdefault(path, (job, digest))[1] != digest:
                raise _conflict(path, seen[path][0], job)


async def _fetch_digests(bundle: str, paths: Container[str], transfers: FileTransfers) -> dict[str, bytes]:
    """Hash some files of a bundle, downloading only the blocks that hold them."""
    root, entries = await transfers.read_index(bundle)
    digests, blocks = {}, list(reversed(root.contents))
    offset, content = 0, None  # within the current block, which is the last of `blocks`
    for entry in entries:
        path, left, digest = posixpath.join(root.top, entry.path), entry.size, hashlib.sha256()
        while left and blocks:
            length = min(left, blocks[-1].length - offset)
            if path in paths:
                content = content or await transfers.requests.get(blocks[-1].name)
                digest.update(content[offset : offset + length])
            left, offset = left - length, offset + length
            if offset == blocks[-1].length:
                blocks.pop()
                offset, content = 0, None
        if path in paths:
            digests[path] = digest.digest()
    return digests


def _conflict(path: str, one: StoredFiles, other: StoredFiles) -> ExecutionError:
    problem = f"{one.job} and {other.job} have different contents at {display_path(path)}"
    hint = f"write files: {{in/: {one.source}}} for a directory per job, or give this task the same matrix"
    return ExecutionError(FailureClass.REFUSED, f"{problem}: {hint}")
