"""Packs a run's logs into a tar archive for backups, and unpacks them. Packing is safe during writes and compaction.

An attempt's logs have three forms, each of which replaces the one before: a directory with one plain file per stream, a
single compacted file (`ATTEMPT.sealed`), and a "stub" (`ATTEMPT.stub`) that points to a copy in the object store.
"""

from __future__ import annotations

import os
import re
import shutil
import tarfile
from collections.abc import Generator, Iterator
from contextlib import suppress
from itertools import takewhile
from pathlib import Path
from typing import IO, BinaryIO, Final

from pistage import platforms
from pistage.core import ids, limits
from pistage.errors import Code, PistageError
from pistage.master.logs.compacted_file import CompactedFile
from pistage.master.logs.run_index import RECORD_BYTES
from pistage.wire.codecs import Codec

# The files of a run's logs: the index, and for each attempt a compacted file, a stub or its STEP.STREAM files.
_MEMBER: Final = re.compile(r"index|[0-9a-z]{26}(\.sealed|\.stub|/\d+\.[12])")
_KEEPALIVE_BLOCKS = 64  # blocks transcoded between two keep-alive entries; see `_transcoded`


def pack_run(directory: Path, count: int, codec: Codec | None = None) -> Generator[bytes]:
    """Stream a run's logs as a tar archive, with the first `count` index records and their log data.

    Each iteration does blocking I/O, and the caller must close the generator. The archive has all the data of these
    records, because log data is always written before its index record. With `codec`, compacted logs are transcoded.
    """
    with suppress(FileNotFoundError), (directory / "index").open("rb") as index:
        yield from _member("index", index, min(count * RECORD_BYTES, os.fstat(index.fileno()).st_size))
    names = {name.partition(".")[0] for name in _names_in(directory)}
    for attempt_id in sorted(filter(ids.is_id, names)):
        yield from _attempt(directory, attempt_id, codec)
    yield bytes(2 * tarfile.BLOCKSIZE)  # two empty blocks end a tar archive


def _attempt(directory: Path, attempt_id: str, codec: Codec | None) -> Iterator[bytes]:
    """Yield an attempt's log files as entries of a tar archive.

    The files may be compressed or moved to the object store while they are being read. In that case, the file that
    replaces them is added too, and takes precedence when unpacking.
    """
    plain = [f"{attempt_id}/{name}" for name in _names_in(directory / attempt_id)]
    # Try each form of the logs in the order in which they replace each other, and stop at the first complete one.
    for names in (plain, [f"{attempt_id}.sealed"], [f"{attempt_id}.stub"]):
        try:
            for name in filter(_MEMBER.fullmatch, names):
                yield from _log_file(directory, name, codec)
        except FileNotFoundError:
            continue
        if names:  # an empty list means that there are no plain files, so the next form must be tried
            return


def _log_file(directory: Path, name: str, codec: Codec | None) -> Iterator[bytes]:
    """Yield one file as a tar entry. A compacted file is converted to `codec`, if that is given and possible."""
    if codec is not None and name.endswith(".sealed"):
        is_sent = yield from _transcoded(directory / name, codec)
        if is_sent:
            return
    with (directory / name).open("rb") as file:
        yield from _member(name, file, os.fstat(file.fileno()).st_size)


def _names_in(directory: Path) -> list[str]:
    try:
        return sorted(path.name for path in directory.iterdir())
    except FileNotFoundError:
        return []


def _transcoded(path: Path, codec: Codec) -> Generator[bytes, None, bool]:
    """Yield a compacted file as a tar entry in `codec`. Return False if it is damaged, and must be sent as it is.

    A tar header needs the entry's size in advance. To avoid a temporary file, the file is transcoded twice: once to
    count the bytes, and once to send them. During the first pass, empty entries of the same name keep the client from
    timing out. The real entry overwrites them when the archive is unpacked.
    """
    try:
        file = CompactedFile.open(path)
        size = 0
        for number, piece in enumerate(file.transcode(codec), 1):
            size += len(piece)
            if number % _KEEPALIVE_BLOCKS == 0:
                yield _header(path.name, 0)
    except PistageError:
        return False
    yield _header(path.name, size)
    yield from file.transcode(codec)
    yield bytes(-size % tarfile.BLOCKSIZE)  # padding up to a whole block
    return True


def _header(name: str, size: int) -> bytes:
    info = tarfile.TarInfo(name)
    info.size = size
    info.mode = 0o640
    return info.tobuf()


def _member(name: str, file: BinaryIO, size: int) -> Iterator[bytes]:
    yield _header(name, size)
    for at in range(0, size, limits.MIB):
        wanted = min(limits.MIB, size - at)
        data = file.read(wanted)
        if len(data) < wanted:
            raise PistageError(Code.UNAVAILABLE, f"{name} was truncated while it was read")
        yield data
    yield bytes(-size % tarfile.BLOCKSIZE)  # padding up to a whole block


def unpack_run(
    packed: Path, directory: Path, *, span: range | None = None, prefix: str = "", is_durable: bool = True
) -> None:
    """Extract an archive from `pack_run` into a new directory. Raises PistageError `invalid` for any other archive.

    If the run is part of a larger archive, `span` has the offsets of its entries, whose names start with `prefix`.
    """
    try:
        with packed.open("rb") as file:
            file.seek(0 if span is None else span.start)
            with tarfile.open(fileobj=file, mode="r:") as archive:
                for member in takewhile(lambda member: span is None or member.offset in span, archive):
                    name = member.name.removeprefix(prefix)
                    source = archive.extractfile(member) if member.isreg() and _MEMBER.fullmatch(name) else None
                    if source is None:
                        raise tarfile.ReadError(f"it holds {member.name[:100]!r}")
                    _extract(source, directory / name, is_durable=is_durable)
    except tarfile.TarError as error:
        raise PistageError(Code.INVALID, f"the master sent an invalid archive of a run's logs: {error}") from None


def _extract(source: IO[bytes], path: Path, *, is_durable: bool) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("wb") as target:
        shutil.copyfileobj(source, target)
        if is_durable:
            target.flush()
            platforms.sync_file(target.fileno())
    if path.suffix in {".sealed", ".stub"}:  # it replaces the attempt's directory of plain files
        shutil.rmtree(path.with_suffix(""), ignore_errors=True)
