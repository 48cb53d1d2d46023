"""Packs: the immutable tar archives that hold a backup's logs and content blocks.

A backup hard-links the packs of the previous one, so it is self-contained at the cost of one link per 64 MiB.
Extracting the packs in the order of their names yields `logs/` and `files/` as on a master.

A member is a range of a pack: the tar entries of one run's logs, named by the run id, or of one block, named by its
digest. The catalog records the position and the CRC-32 of each member, and the size and modification time of each pack.
"""

from __future__ import annotations

import hashlib
import logging
import os
import tarfile
import time
import zlib
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, Final

from pistage import platforms
from pistage.client.backup import ProgressCallback
from pistage.core import limits
from pistage.file_status import exists, is_file
from pistage.master.backup import copies
from pistage.master.state.backup_catalog import BackupCatalog, PackMember
from pistage.master.state.directories import sync_directory
from pistage.wire.block_compression import plain_block

log = logging.getLogger(__name__)

PACKS: Final = "packs"
CATALOG: Final = "catalog.db"
_CHECKSUM: Final = "catalog.sha256"
_PACK_BYTES = 64 * limits.MIB
_CHECKPOINT_S = 1.0  # a backup that is killed repeats at most this much work


def pack_path(backup: Path, pack: int) -> Path:
    return backup / PACKS / f"{pack:09}.tar"


def has_intact_catalog(backup: Path) -> bool:
    try:
        return (backup / PACKS / _CHECKSUM).read_bytes() == _checksum_of(backup)
    except OSError:
        return False


def read_block(backup: Path, member: PackMember, *, as_stored: bool = False) -> bytes | None:
    """Read a content block from its pack. Return None if it is missing or corrupt.

    The block is decompressed, unless `as_stored` is set.
    """
    tar_entry = b"".join(_read_member(backup, member))
    data = tar_entry[tarfile.BLOCKSIZE :]  # without the tar header
    plain = plain_block(bytes.fromhex(member.name), data)
    return data if plain and as_stored else plain


def mark_suspect(backup: Path, member: PackMember) -> None:
    """Change the modification time of a member's pack, so that the next backup verifies the pack.

    The pack is hard-linked, so the time changes in every backup that has the pack.
    """
    with suppress(OSError):  # the backup may be read-only
        os.utime(pack_path(backup, member.pack))


class PackWriter:
    """Writes the packs and the catalog of the backup at `path`.

    It continues from the last checkpoint of an interrupted backup at `path`, or else from the backup `previous`.
    """

    def __init__(self, path: Path, previous: Path | None, progress: ProgressCallback) -> None:
        self._path = path
        self._previous = previous
        self._progress = progress
        self._file: BinaryIO | None = None
        self._pack = 0
        self._checkpoint_at = time.monotonic()
        catalog = path / PACKS / CATALOG
        catalog.parent.mkdir(exist_ok=True)
        if previous is not None and not exists(catalog):
            if has_intact_catalog(previous):
                fresh = catalog.with_suffix(".part")
                copies.copy_file(previous / PACKS / CATALOG, fresh)
                fresh.rename(catalog)
            elif exists(previous / PACKS):
                log.warning("the catalog of %s is damaged, so all logs and artifacts are downloaded again", previous)
        self.catalog = BackupCatalog(catalog)

    def close(self) -> None:
        """Close the files, and discard the work since the last checkpoint."""
        self.catalog.db.close()
        if self._file is not None:
            self._file.close()

    def inherit(self, *, verifies_all: bool = False) -> None:
        """Link the packs that the catalog lists from the previous backup, and verify some of them.

        A pack is verified if its periodic check is due, or if its file has changed since the catalog recorded it.
        """
        self._remove_unlisted()
        suspects = []
        for pack, size, mtime_ns, is_due in self.catalog.packs():
            self._link_if_missing(pack, size)
            if verifies_all or is_due or _fingerprint(pack_path(self._path, pack)) != (size, mtime_ns):
                suspects.append(pack)
        for done, pack in enumerate(suspects):
            self._progress("checking old packs", done, len(suspects))
            self._verify(pack)
            self.catalog.record_check(pack)
            self.catalog.record_file(pack, *_fingerprint(pack_path(self._path, pack)))
            self.checkpoint_if_due()

    def add_block(self, digest: bytes, data: bytes) -> None:
        relative_path = copies.block_path(Path(), digest)
        self._append(digest.hex(), [_header(relative_path, len(data)), data])

    def add_logs(self, run_id: str, directory: Path) -> None:
        """Add the files in `directory` as the logs of a run, replacing any earlier version."""
        self._append(run_id, _tar_entries(directory, Path("logs", run_id)))
        self.catalog.attach(item=run_id, member=run_id)

    def checkpoint_if_due(self) -> None:
        if time.monotonic() - self._checkpoint_at >= _CHECKPOINT_S:
            self._checkpoint()

    def repack(self) -> bool:
        """Drop the data that the state does not refer to. Return False if needed data turned out to be damaged."""
        self._seal()
        is_intact = True
        wasteful = self.catalog.prune()  # the packs whose unused data is worth a rewrite
        for done, pack in enumerate(wasteful):
            self._progress("rewriting packs with deleted data", done, len(wasteful))
            is_intact &= self._verify(pack)
            for member in self.catalog.members_of(pack):
                self._append(member.name, _read_member(self._path, member), expected=member.crc32)
            self.catalog.remove_pack(pack)
            self.checkpoint_if_due()
        return is_intact

    def finish(self) -> None:
        self._seal()
        self.catalog.finish()
        self._remove_unlisted()
        (self._path / PACKS / _CHECKSUM).write_bytes(_checksum_of(self._path))
        copies.sync_file(self._path / PACKS / _CHECKSUM)

    def _link_if_missing(self, pack: int, expected_size: int) -> None:
        """Link a pack from the previous backup, unless this backup already has the whole file."""
        if self._previous is None:
            return
        path = pack_path(self._path, pack)
        size, _mtime_ns = _fingerprint(path)
        if size >= expected_size:
            return
        path.unlink(missing_ok=True)  # an interrupted backup may have copied a part of it
        try:
            copies.link_file(pack_path(self._previous, pack), path)
        except OSError as error:  # verification finds what is missing
            if error.errno in copies.DISK_FULL:
                raise

    def _verify(self, pack: int) -> bool:
        """Remove the damaged members of a pack from the catalog, and return whether there were none."""
        damaged = 0
        for member in self.catalog.members_of(pack):
            crc32 = 0
            for piece in _read_member(self._path, member):
                crc32 = zlib.crc32(piece, crc32)
            if crc32 != member.crc32:
                self.catalog.remove(member.name)
                damaged += 1
        if damaged:
            name = pack_path(Path(), pack)
            log.warning("%s of earlier backups is damaged; downloading %d runs or blocks again", name, damaged)
        return not damaged

    def _append(self, name: str, pieces: Iterable[bytes], *, expected: int | None = None) -> None:
        """Append a member to the open pack, or start a new pack. Raise OSError if its CRC-32 is not `expected`."""
        if self._file is None:
            self._pack = self.catalog.add_pack()
            self._file = pack_path(self._path, self._pack).open("xb")
            sync_directory(self._path / PACKS)
        start = self._file.tell()
        crc32 = 0
        for piece in pieces:
            self._file.write(piece)
            crc32 = zlib.crc32(piece, crc32)
        if expected is not None and crc32 != expected:
            raise OSError(f"{name} could not be read from its pack")
        size = self._file.tell() - start
        self._file.write(_padding(size))
        self._file.flush()
        self.catalog.put(PackMember(name, self._pack, start, size, crc32))
        if start + size >= _PACK_BYTES:
            self._seal()

    def _checkpoint(self) -> None:
        """Make the open pack a complete archive on disk, then commit the catalog."""
        if self._file is not None:
            # Two blocks of zeros end a tar archive. Seek back, so that the next member overwrites them.
            end_marker_bytes = self._file.write(bytes(2 * tarfile.BLOCKSIZE))
            self._file.seek(-end_marker_bytes, os.SEEK_CUR)
            self._file.flush()
            platforms.sync_file(self._file.fileno())
            self.catalog.record_file(self._pack, *_fingerprint(pack_path(self._path, self._pack)))
        self.catalog.db.commit()
        self._checkpoint_at = time.monotonic()

    def _seal(self) -> None:
        """Write a checkpoint and close the open pack for good. The next member starts a new pack."""
        self._checkpoint()
        if self._file is not None:
            self._file.close()
            self._file = None

    def _remove_unlisted(self) -> None:
        listed = {pack_path(self._path, pack) for pack, *_ in self.catalog.packs()}
        for path in set((self._path / PACKS).glob("*.tar")) - listed:
            path.unlink()


def _read_member(backup: Path, member: PackMember) -> Iterator[bytes]:
    """Yield the bytes of a member up to the first error, so the caller must verify them."""
    with suppress(OSError), pack_path(backup, member.pack).open("rb", buffering=0) as file:
        for at in range(0, member.size, limits.MIB):
            yield platforms.read_at(file.fileno(), min(limits.MIB, member.size - at), member.start + at)


def _tar_entries(directory: Path, prefix: Path) -> Iterator[bytes]:
    for path in sorted(filter(is_file, directory.rglob("*"))):
        size = path.stat().st_size
        yield _header(prefix / path.relative_to(directory), size)
        with path.open("rb") as file:
            while piece := file.read(limits.MIB):
                yield piece
        yield _padding(size)


def _padding(size: int) -> bytes:
    """Return the zeros that extend `size` bytes to a whole number of tar blocks."""
    return bytes(-size % tarfile.BLOCKSIZE)


def _header(name: Path, size: int) -> bytes:
    entry = tarfile.TarInfo(name.as_posix())
    entry.size = size
    entry.mode = 0o640
    entry.mtime = int(time.time())
    return entry.tobuf(tarfile.GNU_FORMAT)


def _fingerprint(path: Path) -> tuple[int, int]:
    """Return the size and modification time of a file, or zeros if it is missing."""
    try:
        status = path.stat()
    except FileNotFoundError:
        return 0, 0
    return status.st_size, status.st_mtime_ns


def _checksum_of(backup: Path) -> bytes:
    with (backup / PACKS / CATALOG).open("rb") as file:
        return f"{hashlib.file_digest(file, 'sha256').hexdigest()}  {CATALOG}\n".encode()
