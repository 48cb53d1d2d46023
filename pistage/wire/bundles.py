"""The bundle format for artifacts and caches: an index plus content-addressed blocks, named by their SHA-256.

The contents of all files are concatenated in entry order and split into blocks. A file that is large enough to fill a
block starts a new one, so an unchanged large file produces the same blocks again. The entries are also packed into
blocks. The root lists both kinds of blocks, and its digest identifies the bundle. No block exceeds `BLOCK_BYTES_MAX`
bytes.

Links that point outside an artifact ("outer links") are stored in the root, and not among the entries. Versions before
0.6.0 would create any link among the entries without checking it, whereas they ignore that part of the root.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from enum import IntEnum
from hashlib import sha256
from itertools import pairwise
from typing import Annotated, Any, Final

import msgspec

from pistage.core import limits
from pistage.core.paths.containment import is_clean
from pistage.errors import Code, PistageError
from pistage.value import Frozen, replace
from pistage.wire.packing import pack_value, unpack_value

BLOCK_BYTES_MAX: Final = limits.BLOCK_BYTES_MAX
_VERSION: Final = 1
# An entry's path and link target have at most 4,096 bytes each, but a typical entry has about a hundred.
_ENTRIES_AT_ONCE: Final = 10_000
_TIME_MAX_NS: Final = 1 << 63  # the year 2262; some file systems allow later times


class FileKind(IntEnum):
    """Whether an entry of an artifact or cache is a regular file, a directory or a symbolic link."""

    FILE = 0
    DIRECTORY = 1
    LINK = 2


class Inode(Frozen, kw_only=False, gc=False):
    """The inode fields that Git compares, in addition to size and mtime, to detect that a file is unchanged."""

    number: int
    user: int
    group: int
    ctime_s: int
    ctime_fraction_ns: int


class BundleEntry(Frozen, not_compared="inode", gc=False):
    """A file, directory or symbolic link in a stored artifact or cache.

    `path` is a relative path. Bytes in the path that are not valid UTF-8 appear as surrogate escapes.
    """

    path: str
    kind: FileKind = FileKind.FILE
    mode: int = 0o644
    mtime_ns: int = 0
    size: int = 0
    target: str = ""  # the target of a symlink
    is_growing: bool = False  # the file may still grow, so read only its first `size` bytes; this flag is not stored
    is_outer: bool = False  # a link that points outside its artifact
    inode: Inode | None = None  # set for files found in a file tree; not stored


class _Row(Frozen, kw_only=False, array_like=True, gc=False):
    """A `BundleEntry` as it is stored."""

    path: bytes
    kind: FileKind
    mode: int
    mtime_ns: int
    size: Annotated[int, msgspec.Meta(ge=0)]
    target: bytes = b""


_ROWS: Final = msgspec.msgpack.Decoder(list[_Row])


class FileBlock(Frozen, kw_only=False):
    """Identifies one stored block of an artifact's or cache's data, by its SHA-256 digest and length in bytes."""

    digest: bytes
    length: int

    @property
    def name(self) -> str:
        """Return the block's SHA-256 digest in hex, which identifies it in requests and is its file name on disk."""
        return self.digest.hex()


class BundleRoot(Frozen):
    """The top-level index of a bundle, that is, of a stored artifact or cache.

    The data is stored in content-addressed blocks. `contents` lists the blocks with the file contents, and `entries`
    lists the blocks with the file list.

    `size` is the total size of all files. File paths are relative to `top`, the workspace subdirectory that contained
    all the files.
    """

    contents: tuple[FileBlock, ...]
    entries: tuple[FileBlock, ...]
    files: int
    size: int
    top: str = ""
    outer_links: bytes = b""  # packed like a block of entries
    keeps_times: bool = False  # an artifact with `touch: false`

    def pack(self) -> bytes:
        """Serialize this top-level index of an artifact or cache, so that it can be stored as a single block."""
        contents = [[one.digest, one.length] for one in self.contents]
        entries = [[one.digest, one.length] for one in self.entries]
        rest = [_bytes(self.top), self.outer_links, self.keeps_times]
        # Omit empty optional fields at the end, so that a root without them has the same digest as in earlier releases.
        while rest and not rest[-1]:
            rest.pop()
        packed = pack_value([_VERSION, contents, entries, self.files, self.size, *rest])
        if len(packed) > BLOCK_BYTES_MAX:
            raise PistageError(Code.INVALID, f"an artifact or cache of {self.size} bytes is too large")
        return packed


def block_of(data: bytes | bytearray | memoryview) -> FileBlock:
    """Return the reference (`FileBlock`) under which `data` is stored as part of an artifact or cache: its SHA-256
    digest and its length.
    """
    return FileBlock(sha256(data).digest(), len(data))


def unpack_root(packed: bytes) -> BundleRoot:
    """Deserialize the top-level index (`BundleRoot`) of a stored artifact or cache.

    Raise `PistageError` (`invalid`) if it is malformed.
    """
    match _value(packed):
        case [int(version), list(contents), list(entries), int(files), int(size), *rest] if version == _VERSION:
            # Up to three optional fields follow. One that is omitted, or has the wrong type, gets its default.
            stored_top, stored_links, stored_keeps_times, *_ = [*rest, None, None, None]
            top = _text(stored_top) if isinstance(stored_top, bytes) else ""
            if top and not is_clean(top):
                raise _damaged()
            links = stored_links if isinstance(stored_links, bytes) else b""
            return BundleRoot(
                contents=_blocks(contents),
                entries=_blocks(entries),
                files=files,
                size=size,
                top=top,
                outer_links=links,
                keeps_times=stored_keeps_times == True,  # noqa: E712 - the stored value may have any type
            )
        case _:
            raise _damaged()


def pack_entries(entries: Sequence[BundleEntry]) -> Iterator[bytes]:
    """Serialize the file list of an artifact or cache, and yield it in blocks that can be stored like file contents."""
    for begin in range(0, len(entries), _ENTRIES_AT_ONCE):
        yield from _packed([_row(entry) for entry in entries[begin : begin + _ENTRIES_AT_ONCE]])


def _packed(rows: list[list[Any]]) -> Iterator[bytes]:
    """Serialize rows as one block, or halve them until each part fits in a block."""
    packed = pack_value(rows)
    if len(packed) <= BLOCK_BYTES_MAX:
        yield packed
        return
    half = len(rows) // 2
    yield from _packed(rows[:half])
    yield from _packed(rows[half:])


def unpack_entries(blocks: Iterable[bytes]) -> list[BundleEntry]:
    """Deserialize the file list of an artifact or cache from `blocks`, and check that it is safe to extract into a
    directory.

    Every path must be relative, normalized and unique, and must not pass through a symlink. Raise `PistageError`
    (`invalid`) otherwise.
    """
    entries: list[BundleEntry] = []
    for packed in blocks:
        entries += _entries_in(packed)
        if len(entries) > limits.BUNDLE_FILES_MAX:
            raise _damaged()
    paths = {entry.path for entry in entries}
    has_duplicates = len(paths) < len(entries)
    # Joining the paths checks the components of all of them in one call.
    if has_duplicates or (paths and not is_clean("/".join(paths))):
        raise _damaged()
    if _has_entry_below_a_leaf(entries):
        raise _damaged()
    return entries


def pack_outer_links(links: Sequence[BundleEntry]) -> bytes:
    """Serialize links for `BundleRoot.outer_links`."""
    return pack_value([_row(link) for link in links]) if links else b""


def fit_in_root(links: Sequence[BundleEntry]) -> bool:
    """Return whether these outer links take at most half of a root block. The other half is for its lists of blocks."""
    return len(pack_outer_links(links)) <= BLOCK_BYTES_MAX // 2


def unpack_outer_links(root: BundleRoot) -> list[BundleEntry]:
    """Deserialize the links that point outside an artifact. Raise `PistageError` (`invalid`) if they are malformed."""
    links = unpack_entries([root.outer_links]) if root.outer_links else []
    if any(link.kind is not FileKind.LINK for link in links):
        raise _damaged()
    return [replace(link, is_outer=True) for link in links]


def _has_entry_below_a_leaf(entries: Sequence[BundleEntry]) -> bool:
    """Return whether a path passes through a file or a link.

    A file or link is a "leaf". If each path gets a trailing slash, the paths below a path sort directly after it: "a/"
    is followed by "a/b/". Comparing neighbors is therefore enough. Listing all ancestors of every path instead would
    take quadratic memory for a deep path.
    """
    leaves = {f"{entry.path}/" for entry in entries if entry.kind is not FileKind.DIRECTORY}
    ordered = sorted(f"{entry.path}/" for entry in entries)
    return any(after.startswith(path) and path in leaves for path, after in pairwise(ordered))


def _row(entry: BundleEntry) -> list[Any]:
    """Return the fields of a `_Row` as a list. The time is clamped to a signed 64-bit integer."""
    mtime_ns = min(max(entry.mtime_ns, -_TIME_MAX_NS), _TIME_MAX_NS - 1)
    row: list[Any] = [_bytes(entry.path), int(entry.kind), entry.mode, mtime_ns, entry.size]
    return [*row, _bytes(entry.target)] if entry.kind is FileKind.LINK else row


def _entries_in(packed: bytes) -> list[BundleEntry]:
    try:
        rows = _ROWS.decode(packed)
    except msgspec.DecodeError, RecursionError:
        raise _damaged() from None
    for row in rows:
        is_link = row.kind is FileKind.LINK
        has_valid_size = row.kind is FileKind.FILE or not row.size
        has_valid_target = bool(row.target) == is_link and 0 not in row.target  # no NUL byte
        if not (has_valid_size and has_valid_target):
            raise _damaged()
    return [
        BundleEntry(
            path=row.path.decode("utf-8", "surrogateescape"),
            kind=row.kind,
            mode=row.mode & 0o7777,
            mtime_ns=row.mtime_ns,
            size=row.size,
            target=_text(row.target) if row.target else "",
        )
        for row in rows
    ]


def _blocks(rows: list[Any]) -> tuple[FileBlock, ...]:
    blocks = []
    for row in rows:
        match row:
            case [bytes(digest), int(length)] if len(digest) == 32 and 0 < length <= BLOCK_BYTES_MAX:
                blocks.append(FileBlock(digest, length))
            case _:
                raise _damaged()
    return tuple(blocks)


def _value(packed: bytes) -> Any:
    try:
        return unpack_value(packed)
    except PistageError:
        raise _damaged() from None


def _bytes(text: str) -> bytes:
    return text.encode("utf-8", "surrogateescape")


def _text(data: bytes) -> str:
    return data.decode("utf-8", "surrogateescape")


def _damaged() -> PistageError:
    return PistageError(Code.INVALID, "this is not a valid index of stored files")
