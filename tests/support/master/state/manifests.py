"""Computes the manifest of a snapshot from its finished file."""

import hashlib
from pathlib import Path

from pistage.master.state import snapshots


def manifest_of(path: Path, index: int) -> snapshots.Manifest:
    """Describe the snapshot file at `path` for transfer to another master: its Raft log `index`, its size, and the
    SHA-256 of each chunk.
    """
    sums = []
    with path.open("rb") as file:
        while part := file.read(snapshots.PART_BYTES):
            sums.append(hashlib.sha256(part).hexdigest())
    return snapshots.Manifest(index=index, size=path.stat().st_size, sha256=tuple(sums))
