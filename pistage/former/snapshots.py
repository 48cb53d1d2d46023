"""Former functions for snapshot manifests, and the size limit of 0.5.0, which has no effect."""

from __future__ import annotations

import hashlib
from pathlib import Path

from pistage.core import codec, limits
from pistage.master.state.snapshots import PART_BYTES, Manifest

EXPANDED_BYTES = 512 * limits.MIB


def manifest_of(path: Path, index: int) -> Manifest:
    """Describe the snapshot file at `path` for transfer to another master: its Raft log `index`, its size, and the
    SHA-256 of each chunk.
    """
    sums = []
    with path.open("rb") as file:
        while part := file.read(PART_BYTES):
            sums.append(hashlib.sha256(part).hexdigest())
    return Manifest(index=index, size=path.stat().st_size, sha256=tuple(sums))


def manifest_to_json(manifest: Manifest) -> object:
    """Convert a snapshot manifest to JSON-compatible values."""
    return codec.to_jsonable(Manifest, manifest)
