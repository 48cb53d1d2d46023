"""Reads the files ("members") of an image archive in place. The archive is an uncompressed tar file or a directory."""

from __future__ import annotations

import os
import posixpath
import tarfile
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

from pistage.agent.runtimes.common.registry.documents import (
    RegistryError,
)
from pistage.agent.runtimes.common.registry.image_files import WriteChunk
from pistage.background import run_in_thread
from pistage.core import limits
from pistage.file_status import is_dir

_DOCUMENT_BYTES_MAX: Final = 4 * limits.MIB
_MEMBERS_MAX: Final = 200_000  # further files of a tar archive are ignored
_PIECE_BYTES: Final = limits.MIB


class ArchiveMembers:
    """The members of one archive. The constructor reads a tar file's headers. A missing member is a `RegistryError`."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._tar_extents = None if is_dir(path) else _extents_in_tar(path)

    def is_tar_with(self, member: str) -> bool:
        return self._tar_extents is not None and member in self._tar_extents

    def size_of(self, member: str) -> int:
        return self._locate(member).size

    def read_document(self, member: str) -> bytes:
        """Return the content of a small member, such as a manifest. This blocks."""
        extent = self._locate(member)
        if extent.size > _DOCUMENT_BYTES_MAX:
            raise RegistryError(f"its {member[:100]!r} is larger than {_DOCUMENT_BYTES_MAX // limits.MIB} MiB")
        return _read_range(extent.file, extent.offset, extent.size)

    async def send(self, member: str, write: WriteChunk) -> None:
        """Pass the content of a member to `write`, in pieces."""
        try:
            extent = self._locate(member)
            for done in range(0, extent.size, _PIECE_BYTES):
                piece_size = min(_PIECE_BYTES, extent.size - done)
                await write(await run_in_thread(_read_range, extent.file, extent.offset + done, piece_size))
        except OSError as error:
            raise RegistryError(f"{self._path} cannot be read: {error.strerror}") from None

    def _locate(self, member: str) -> _Extent:
        with suppress(KeyError, FileNotFoundError):
            if self._tar_extents is not None:
                return self._tar_extents[posixpath.normpath(member)]
            file = self._path / member  # safe, because in a directory, `archives` itself builds the names of members
            return _Extent(file, 0, file.stat().st_size)
        raise RegistryError(f"it has no {member[:100]!r}")


class _Extent(NamedTuple):
    """Where the content of a member is stored."""

    file: Path
    offset: int
    size: int


def _extents_in_tar(path: Path) -> dict[str, _Extent]:
    """Return where each file of a tar archive is stored.

    Links are resolved, because `docker save` stores a repeated layer as a link.
    """
    try:
        with tarfile.open(path, "r:") as archive:
            members = {posixpath.normpath(member.name): member for member in islice(archive, _MEMBERS_MAX)}
    except tarfile.TarError, ValueError:
        raise RegistryError("it is not a complete tar archive; if it is compressed, decompress it") from None
    extents = {
        name: _Extent(path, member.offset_data, member.size) for name, member in members.items() if member.isreg()
    }
    for name, member in members.items():
        # A symbolic link is relative to its directory, and a hard link to the root of the archive.
        base = posixpath.dirname(name) if member.issym() else ""
        target = posixpath.normpath(posixpath.join(base, member.linkname))
        if member.linkname and target in extents:
            extents[name] = extents[target]
    return extents


def _read_range(file: Path, start: int, size: int) -> bytes:
    with file.open("rb", buffering=0) as opened:
        return os.pread(opened.fileno(), size, start)
