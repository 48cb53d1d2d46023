"""A standalone program that unpacks one image layer from stdin into a directory that overlayfs can mount.

It takes an `UnpackOrder` as its argument and prints an `UnpackOutcome`, both as JSON. It starts once per layer, so it
is run by its path and imports nothing from Pistage. `tarfile` is only used to parse headers. To prevent path traversal,
this module creates every file by a single name relative to a directory that was opened without following symlinks, so
the kernel never resolves a path from the layer.
"""

from __future__ import annotations

import errno
import fcntl
import hashlib
import json
import os
import resource
import shutil
import stat
import sys
import tarfile
import zlib
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from itertools import chain
from typing import IO, Final, NamedTuple, cast
lazy import bz2
lazy import lzma

#: The disk space that each entry is assumed to take in addition to its content.
ENTRY_BYTES: Final = 4096
_PIECE_BYTES: Final = 1 << 18
_MEMORY_BYTES_MAX: Final = 1 << 30  # tarfile reads a whole header into memory, whatever size it claims
_HEADER_BYTES_MAX: Final = 1 << 20
_DEPTH_MAX: Final = 200
_WHITEOUT = ".wh."  # an entry `.wh.NAME` hides NAME in the lower layers
_RESERVED = ".wh..wh."  # the prefix of AUFS metadata
_OPAQUE = ".wh..wh..opq"  # this entry hides everything that the lower layers have in its directory
_ATTRIBUTE: Final = "SCHILY.xattr."  # the prefix of the PAX headers that hold extended attributes
_DIRECTORY: Final = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW
_UNCHANGED_ID: Final = -1  # tells `chown` to leave the owner or the group as it is


class UnpackOrder(NamedTuple):
    """The parameters for unpacking one image layer into the empty `directory`, including size limits.

    `digest` is the expected digest of the downloaded data, or "" if unknown. `diff_id` is the expected digest of the
    uncompressed tar archive.
    """

    directory: str
    digest: str
    diff_id: str
    opaque_attribute: str  # the extended attribute that makes a directory hide the contents of lower layers
    content_bytes_max: int
    disk_bytes_max: int
    entries_max: int


class UnpackOutcome(NamedTuple):
    """The result of unpacking an image layer.

    `refusal` is "" on success. Otherwise it is the reason for the failure, worded to follow the layer's name, such as
    "is damaged". `hides_all` means that the layer hides all files of the layers below it, because its root directory is
    marked opaque.
    """

    disk_bytes: int = 0
    hides_all: bool = False
    refusal: str = ""
    errno: int = 0  # set if the failure was an error of the operating system


def unpack(order: UnpackOrder, pieces: Iterable[bytes]) -> UnpackOutcome:
    """Unpack and verify a layer. If it is rejected, the caller must remove the directory."""
    try:
        downloaded = _verified(pieces, order.digest, "digest")
        tar = _prefetched(_decompressed(downloaded))
        verified_tar = _prefetched(_verified(tar, order.diff_id, "diff id"))
        stream = _Stream(verified_tar, order.content_bytes_max)
        with closing(_Tree(order)) as tree:
            _extract(stream, tree)
        stream.finish()
    except _RefusalError as refusal:
        return UnpackOutcome(refusal=str(refusal))
    except (tarfile.TarError, zlib.error, ValueError, IndexError, OverflowError, RecursionError, MemoryError) as error:
        return UnpackOutcome(refusal=f"is damaged: {str(error)[:200] or type(error).__name__}")
    except OSError as error:
        return UnpackOutcome(refusal=f"cannot be written: {error.strerror}", errno=error.errno or 0)
    return UnpackOutcome(disk_bytes=tree.disk_bytes, hides_all=tree.hides_all)


class _RefusalError(Exception):
    pass


def _prefetched(pieces: Iterator[bytes]) -> Iterator[bytes]:
    """Yield the chunks of `pieces`, while a background thread prefetches the next chunk.

    This lets the decompression, hashing and writing of an image layer overlap. Those stages take about equally long.
    """
    with ThreadPoolExecutor(1) as thread:
        coming = thread.submit(next, pieces, None)
        while (piece := coming.result()) is not None:
            coming = thread.submit(next, pieces, None)
            yield piece


def _verified(pieces: Iterable[bytes], expected: str, what: str) -> Iterator[bytes]:
    """Yield `pieces`, and at their end check that their digest is `expected`, such as `sha256:…`, unless that is ""."""
    if not expected:
        yield from pieces
        return
    hashed = hashlib.new(expected.partition(":")[0])
    for piece in pieces:
        hashed.update(piece)
        yield piece
    if (found := f"{hashed.name}:{hashed.hexdigest()}") != expected:
        raise _RefusalError(f"is damaged: its {what} is {found}, and not {expected}")


def _decompressed(pieces: Iterator[bytes]) -> Iterator[bytes]:
    """Decompress a layer. Like Docker, detect the format by its first bytes, since media types are often wrong."""
    head = b""
    while len(head) < 10 and (piece := next(pieces, b"")):  # the longest signature, that of bzip2, has 10 bytes
        head += piece
    whole = chain([head], pieces)
    is_gzip = head.startswith(b"\x1f\x8b\x08")
    is_xz = head.startswith(b"\xfd7zXZ\0")
    is_bzip2 = head.startswith(b"BZh") and head[4:10] == b"1AY&SY"  # the byte in between is the block size
    is_zstd = head.startswith(b"\x28\xb5\x2f\xfd")
    # zstd data may also start with a skippable frame, whose first byte is 0x50 to 0x5F.
    is_skippable_frame = head[1:4] == b"\x2a\x4d\x18" and 0x50 <= head[0] <= 0x5F
    if is_gzip:
        return _decompress_gzip(whole)
    if is_xz or is_bzip2:
        return _decompress_xz_or_bzip2(whole, is_xz=is_xz)
    if is_zstd or is_skippable_frame:
        return _decompress_zstd(whole)
    return whole


def _decompress_gzip(pieces: Iterator[bytes]) -> Iterator[bytes]:
    """Decompress gzip data with any number of members. `GzipFile` reads 8 KiB at a time, which is much slower."""
    member = zlib.decompressobj(wbits=31)  # 31 selects the gzip format
    for piece in pieces:
        rest = piece
        while rest:
            if member.eof:
                member = zlib.decompressobj(wbits=31)
            yield member.decompress(rest, 4 * _PIECE_BYTES)
            rest = member.unused_data if member.eof else member.unconsumed_tail
    if not member.eof:
        raise _RefusalError("is damaged: it ends too early")


def _decompress_xz_or_bzip2(pieces: Iterator[bytes], *, is_xz: bool) -> Iterator[bytes]:
    """Decompress xz or bzip2 data, which Docker accepts although no media type exists for them."""
    stream = _Stream(pieces, sys.maxsize)
    try:
        reader_class = lzma.LZMAFile if is_xz else bz2.BZ2File
        with reader_class(cast("IO[bytes]", stream)) as reader:
            yield from iter(partial(reader.read, _PIECE_BYTES), b"")
    except (lzma.LZMAError, OSError, EOFError) as error:
        raise _RefusalError(f"is damaged: {error}") from None
    stream.finish()


def _decompress_zstd(pieces: Iterator[bytes]) -> Iterator[bytes]:
    try:
        import zstandard  # noqa: PLC0415 -- optional, and few layers need it
    except ImportError:
        raise _RefusalError("is compressed with zstd, for which the agent needs: pip install 'pistage[zstd]'") from None
    source = cast("IO[bytes]", _Stream(pieces, sys.maxsize))
    try:
        reader = zstandard.ZstdDecompressor().stream_reader(source, read_across_frames=True, closefd=False)
        yield from iter(partial(reader.read, _PIECE_BYTES), b"")
    except zstandard.ZstdError as error:
        raise _RefusalError(f"is damaged: {error}") from None


class _Stream:
    """A forward-only file object over an iterator of chunks. `last` is the result of the latest `read`."""

    def __init__(self, pieces: Iterator[bytes], bytes_max: int) -> None:
        self._pieces = filter(None, pieces)  # an empty chunk would look like the end
        self._bytes_max = bytes_max
        self._rest = memoryview(b"")
        self._position = 0
        self.last = b""

    def is_at_end(self) -> bool:
        if not self._rest:
            self._rest = memoryview(next(self._pieces, b""))
        return not self._rest

    def take(self, count: int) -> Iterator[memoryview]:
        """Yield the next `count` bytes in chunks, without copying them. The stream may end earlier."""
        while count > 0 and not self.is_at_end():
            piece = self._rest[:count]
            self._rest = self._rest[count:]
            count -= len(piece)
            self._position += len(piece)
            if self._position > self._bytes_max:
                raise _too_much_content(self._bytes_max)
            yield piece

    def read(self, count: int) -> bytes:
        # `tarfile` reads a header of any larger size in chunks of exactly the limit, so that size is refused too.
        if not 0 <= count < _HEADER_BYTES_MAX:
            raise _RefusalError(f"has a header of {count:,} bytes or more")
        self.last = b"".join(self.take(count))
        return self.last

    def tell(self) -> int:
        return self._position

    def seekable(self) -> bool:
        return True

    def seek(self, position: int) -> None:
        if position < self._position:
            raise _RefusalError("is damaged: its entries overlap")
        for _ in self.take(position - self._position):
            pass

    def finish(self) -> None:
        """Read and discard the rest of the image layer, so that the layer's digests are verified.

        The verification happens only at the end of the stream.
        """
        self.seek(sys.maxsize)


def _too_much_content(bytes_max: int) -> _RefusalError:
    return _RefusalError(f"unpacks to more than {bytes_max:,} bytes, which is out of proportion to its size")


def _extract(stream: _Stream, tree: _Tree) -> None:
    if stream.is_at_end():
        return
    with tarfile.TarFile(fileobj=cast("IO[bytes]", stream), encoding=sys.getfilesystemencoding()) as archive:
        while (member := archive.next()) is not None:
            archive.members.clear()  # type: ignore[attr-defined]  # otherwise all headers stay in memory
            if len(archive.pax_headers) > 100:
                raise _RefusalError("has more than 100 global headers")
            # Only `tarfile` can fill in the holes of a sparse file. Other content comes directly from the stream.
            sparse = archive.extractfile(member) if member.issparse() else None
            content = iter(partial(sparse.read, _PIECE_BYTES), b"") if sparse else stream.take(member.size)
            try:
                tree.add(member, content)
            except OSError as error:
                if error.errno != errno.ENAMETOOLONG:
                    raise
                raise _refused(member, "whose name is too long") from None
            stream.seek(archive.offset)  # skip to the next header
            if member.isreg() and not sparse and stream.tell() < member.offset_data + member.size:
                raise _RefusalError("is damaged: it ends too early")
            if stream.is_at_end():  # like Go's tar reader, accept an archive without final padding or end blocks
                return
    # tarfile treats a damaged header as the end of the archive. At a real end, the last block read is all zeros.
    if any(stream.last):
        raise _RefusalError("is damaged: it has an invalid tar header")


def _refused(member: tarfile.TarInfo, why: str) -> _RefusalError:
    return _RefusalError(f"has the entry {member.name[:200]!r}, {why}")


def _parts_of(member: tarfile.TarInfo, path: str) -> list[str]:
    """Split a path of the layer into its components. Reject `..`, and a whiteout of an empty name, `.` or `..`."""
    parts = [part for part in path.split("/") if part not in {"", "."}]
    if ".." in parts or (parts and parts[-1] in {_WHITEOUT, f"{_WHITEOUT}.", f"{_WHITEOUT}.."}):
        raise _refused(member, "which leads outside the layer")
    if len(parts) > _DEPTH_MAX:
        raise _refused(member, f"which is more than {_DEPTH_MAX} directories deep")
    return parts


class _Opened(NamedTuple):
    """An open directory, and the mtime to restore once no more entries are created in it."""

    name: str
    fd: int
    modified_s: float


class _Tree:
    """Extracts the tar entries of one image layer into that layer's directory.

    If two entries have the same path, the last one wins. A whiteout entry, which marks a file as deleted, hides only
    the files of lower layers.
    """

    def __init__(self, order: UnpackOrder) -> None:
        self._order = order
        self._top = os.open(order.directory, _DIRECTORY)
        self._path: list[_Opened] = []  # the open directories, from below the root down to that of the latest entry
        self._entries = self._content_bytes = 0
        self.hides_all = False

    @property
    def disk_bytes(self) -> int:
        return self._content_bytes + self._entries * ENTRY_BYTES

    def close(self) -> None:
        self._leave(depth=0)
        os.close(self._top)

    def add(self, member: tarfile.TarInfo, content: Iterable[bytes | memoryview]) -> None:
        self._count(max(0, member.size) if member.isreg() else 0)
        parts = _parts_of(member, member.name)
        if not parts:
            return  # Skip the layer's root, because an overlay takes its root from the upper directory.
        *parents, name = parts
        if any(part.startswith(_RESERVED) for part in parents):
            return  # Skip AUFS metadata.
        parent = self._enter(member, parents)
        if name == _OPAQUE:
            self._make_opaque(parent)
        elif name.startswith(_WHITEOUT):
            self._hide(parent, name.removeprefix(_WHITEOUT))
        elif member.ischr() and not (member.devmajor or member.devminor):  # a whiteout in overlayfs's native format
            self._hide(parent, name)
        elif member.isdir():
            fd = self._open_directory(member, parent, name, replaces=True)
            self._path.append(_Opened(name, fd, member.mtime))
            _set_metadata(fd, member)
        elif member.ischr() or member.isblk():
            pass  # a container's devices come from its runtime
        else:
            try:
                self._make(member, parent, name, content)
            except FileExistsError:  # an earlier entry has the same path, and the last one wins
                _remove(parent, name)
                self._make(member, parent, name, content)

    def _count(self, content_bytes: int) -> None:
        """Count one more entry, and refuse the layer if it exceeds a limit."""
        self._entries += 1
        self._content_bytes += content_bytes
        if self._entries > self._order.entries_max:
            raise _RefusalError(f"has more than {self._order.entries_max:,} files")
        if self._content_bytes > self._order.content_bytes_max:
            raise _too_much_content(self._order.content_bytes_max)
        if self.disk_bytes > self._order.disk_bytes_max:
            raise _RefusalError("makes the image larger than the agent's images_max")

    def _enter(self, member: tarfile.TarInfo, parts: list[str]) -> int:
        """Open a directory of the image layer that is being unpacked, and return the file descriptor.

        `parts` lists the components of the directory's path. Missing directories are created, since a tar archive need
        not have entries for them.
        """
        shared = 0  # the number of leading components that are already open for the previous entry
        while shared < min(len(parts), len(self._path)) and self._path[shared].name == parts[shared]:
            shared += 1
        self._leave(shared)
        fd = self._path[-1].fd if self._path else self._top
        for part in parts[shared:]:
            fd = self._open_directory(member, fd, part, replaces=False)
            self._path.append(_Opened(part, fd, os.fstat(fd).st_mtime))
        return fd

    def _leave(self, depth: int) -> None:
        """Close all open directories but the first `depth`, and restore their modification times."""
        while len(self._path) > depth:
            opened = self._path.pop()
            try:
                os.utime(opened.fd, (opened.modified_s, opened.modified_s))
            finally:
                os.close(opened.fd)

    def _open_directory(self, member: tarfile.TarInfo, parent: int, name: str, *, replaces: bool) -> int:
        """Open the directory `name` in `parent`, and create it if necessary.

        `replaces` means that `member` is the entry of this directory, which replaces any file of that name. Otherwise
        the directory is only a parent of `member`, and may replace nothing but a whiteout (a character device).
        """
        try:
            mode = os.lstat(name, dir_fd=parent).st_mode
        except FileNotFoundError:
            mode = 0  # nothing has this name yet
        is_taken = mode != 0
        if stat.S_ISDIR(mode):
            return os.open(name, _DIRECTORY, dir_fd=parent)
        if is_taken and not replaces and not stat.S_ISCHR(mode):
            raise _refused(member, "which lies below a link or a file")
        if is_taken:
            os.unlink(name, dir_fd=parent)
        if not replaces:  # `add` has counted `member`, but not the parent directories that are created for it
            self._count(content_bytes=0)
        os.mkdir(name, 0o755, dir_fd=parent)
        fd = os.open(name, _DIRECTORY, dir_fd=parent)
        if is_taken:  # the replaced entry hid the lower layers, so the new directory must hide them too
            self._make_opaque(fd)
        return fd

    def _make_opaque(self, directory: int) -> None:
        if directory == self._top:
            self.hides_all = True  # overlayfs ignores the opaque attribute on a layer's root
            return
        try:
            os.setxattr(directory, self._order.opaque_attribute, b"y")
        except OSError as error:
            if error.errno != errno.ENOTSUP:
                raise
            raise _RefusalError("needs extended attributes, which the file system of images_dir lacks") from None

    def _hide(self, parent: int, name: str) -> None:
        """Create a whiteout for `name`. If this layer has a directory of that name, make it opaque instead."""
        if name.startswith(_WHITEOUT):  # the entry's name started with `.wh..wh.`, so it is AUFS metadata
            return
        try:
            os.mknod(name, stat.S_IFCHR, 0, dir_fd=parent)
        except FileExistsError:
            if _is_directory(parent, name):
                fd = os.open(name, _DIRECTORY, dir_fd=parent)
                try:
                    self._make_opaque(fd)
                finally:
                    os.close(fd)

    def _make(self, member: tarfile.TarInfo, parent: int, name: str, content: Iterable[bytes | memoryview]) -> None:
        """Create a file, FIFO or link. If the name is taken, raise `FileExistsError` before reading `content`."""
        if member.isreg():
            fd = os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=parent)
        elif member.isfifo():
            os.mkfifo(name, 0o600, dir_fd=parent)
            fd = os.open(name, os.O_RDONLY | os.O_NONBLOCK | os.O_NOFOLLOW, dir_fd=parent)
        elif member.issym() and member.linkname:
            os.symlink(member.linkname, name, dir_fd=parent)
            _set_owner(name, member, parent)
            os.utime(name, (member.mtime, member.mtime), dir_fd=parent, follow_symlinks=False)
            return
        elif member.islnk():
            self._link(member, parent, name)
            if stat.S_ISLNK(os.lstat(name, dir_fd=parent).st_mode):
                return
            # As in Docker, the last header for a file determines its owner and mode.
            fd = os.open(name, os.O_RDONLY | os.O_NONBLOCK | os.O_NOFOLLOW, dir_fd=parent)
        else:
            raise _refused(member, "which is not a file, directory or link")
        try:
            if member.isreg():
                _write_all(fd, content)
            _set_metadata(fd, member)
            os.utime(fd, (member.mtime, member.mtime))
        finally:
            os.close(fd)

    def _link(self, member: tarfile.TarInfo, parent: int, name: str) -> None:
        """Create a hard link. Its target must be in this layer, and be neither a directory nor a whiteout."""
        *parents, target = _parts_of(member, member.linkname) or ["."]  # "." is the root, which is rejected below
        fd = os.dup(self._top)
        try:
            for part in parents:
                above, fd = fd, os.open(part, _DIRECTORY, dir_fd=fd)
                os.close(above)
            if stat.S_IFMT(os.lstat(target, dir_fd=fd).st_mode) in {stat.S_IFDIR, stat.S_IFCHR}:
                raise FileNotFoundError  # rejected below, like a missing target
            os.link(target, name, src_dir_fd=fd, dst_dir_fd=parent, follow_symlinks=False)
        except FileNotFoundError, NotADirectoryError:
            raise _refused(member, "a hard link to something that is not a file of this layer") from None
        finally:
            os.close(fd)


def _is_directory(parent: int, name: str) -> bool:
    return stat.S_ISDIR(os.lstat(name, dir_fd=parent).st_mode)


def _remove(parent: int, name: str) -> None:
    if _is_directory(parent, name):
        shutil.rmtree(name, dir_fd=parent)
    else:
        os.unlink(name, dir_fd=parent)


def _write_all(fd: int, content: Iterable[bytes | memoryview]) -> None:
    for piece in content:
        written = 0
        while written < len(piece):
            written += os.write(fd, piece[written:])


def _set_metadata(fd: int, member: tarfile.TarInfo) -> None:
    """Set a file's owner, mode and extended attributes.

    The order matters, because changing the owner clears setuid bits and capabilities.
    """
    bits_to_clear = _set_owner(fd, member)
    os.fchmod(fd, member.mode & 0o7777 & ~bits_to_clear)
    for key, value in member.pax_headers.items():
        name = key.removeprefix(_ATTRIBUTE)
        is_allowed = name == "security.capability" or (name.startswith("user.") and "overlay" not in name)
        if key.startswith(_ATTRIBUTE) and is_allowed:
            try:
                os.setxattr(fd, name, value.encode("utf-8", "surrogateescape"))
            except OSError as error:  # like Docker, skip attributes that the file system rejects
                if error.errno not in {errno.ENOTSUP, errno.EPERM, errno.EINVAL, errno.ERANGE, errno.E2BIG}:
                    raise


def _set_owner(file: int | str, member: tarfile.TarInfo, parent: int | None = None) -> int:
    """Set an unpacked file's owner and group to those in its tar header, `member`.

    `file` is a file descriptor, or the name of a symlink in the directory `parent`.

    If the user namespace does not map the uid or the gid, the file's owner or group remains root. Return the setuid and
    setgid mode bits that the caller must clear for that reason.
    """
    # Set the owner and the group separately, because one of them may be mapped while the other is not.
    has_owner = _is_valid_id(member.uid) and _try_chown(file, parent, uid=member.uid)
    has_group = _is_valid_id(member.gid) and _try_chown(file, parent, gid=member.gid)
    bits_to_clear = 0
    if not has_owner:
        bits_to_clear |= stat.S_ISUID
    if not has_group:
        bits_to_clear |= stat.S_ISGID
    return bits_to_clear


def _is_valid_id(number: int) -> bool:
    """Return whether a uid or gid fits into 32 bits. The largest such value is reserved: it is `_UNCHANGED_ID`."""
    return 0 <= number < 2**32 - 1


def _try_chown(file: int | str, parent: int | None, *, uid: int = _UNCHANGED_ID, gid: int = _UNCHANGED_ID) -> bool:
    """Change a file's owner or group. Return False if the user namespace does not map the id."""
    try:
        os.chown(file, uid, gid, dir_fd=parent, follow_symlinks=parent is None)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        return False
    return True


def _main() -> None:
    os.umask(0o022)
    with suppress(ValueError):  # the existing limit is already lower
        resource.setrlimit(resource.RLIMIT_AS, (_MEMORY_BYTES_MAX, _MEMORY_BYTES_MAX))
    with suppress(OSError):  # with a larger pipe, download and unpacking wait less for each other
        fcntl.fcntl(0, fcntl.F_SETPIPE_SZ, 4 * _PIECE_BYTES)
    order = UnpackOrder(*json.loads(sys.argv[1]))
    stdin_pieces = iter(partial(os.read, 0, _PIECE_BYTES), b"")
    outcome = unpack(order, stdin_pieces)
    print(json.dumps(outcome))


if __name__ == "__main__":
    _main()
