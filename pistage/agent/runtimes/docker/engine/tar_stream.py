"""Prepares tar archives for a container engine to unpack."""

from __future__ import annotations

import io
import tarfile
from typing import Final

_BLOCK: Final = 512
_END_MARKER: Final = bytes(2 * _BLOCK)


def without_padding(*archives: bytes) -> bytes:
    """Join uncompressed tar archives into one that has no zeros after its end marker.

    Podman stops reading at the marker, and then sometimes fails the upload with a broken pipe.
    """
    return b"".join(map(_members_of, archives)) + _END_MARKER


def _members_of(archive: bytes) -> bytes:
    """Return an archive without its end marker and padding."""
    with tarfile.open(fileobj=io.BytesIO(archive), mode="r:") as tar:
        tar.getmembers()  # advances `tar.offset` to the end of the last member
        return archive[: tar.offset]
