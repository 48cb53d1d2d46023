"""Computes Git's blobs and trees from files and listings, without Git.

The user's machine and the agent both use this module, so that an uploaded tree can leave out what the agent rebuilds.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Mapping
from typing import Final

from pistage.core import limits
from pistage.errors import Code, PistageError

#: The output of `git ls-tree -r -z`. Each path maps to a "row" of mode, type and object id: `100644 blob e69d…`.
Listing = dict[bytes, bytes]

#: Marks a deleted path in the result of `difference`, in place of the path's row.
ABSENT: Final = b"000000"
LFS_POINTER_START: Final = b"version https://git-lfs.github.com/spec/v1"
_SUBMODULE_MODE: Final = b"160000"
_DIRECTORY_MODE: Final = b"40000"
_MODE_CHARS: Final = 6  # at the start of a row
_DEPTH_MAX: Final = 256  # levels of directories
_DIRECTORY_BYTES_MAX: Final = 64 * limits.MIB  # the total length of all directory paths


def object_id(algorithm: str, kind: bytes, size: int, pieces: Iterable[bytes]) -> bytes:
    """Return the hexadecimal id of an object with `size` bytes."""
    digest = hashlib.new(algorithm, b"%s %d\0" % (kind, size), usedforsecurity=False)
    for piece in pieces:
        digest.update(piece)
    return digest.hexdigest().encode()


def id_in(row: bytes) -> bytes:
    """Return the object id in a row of a listing."""
    return row.rpartition(b" ")[2]


def row_of(mode: bytes, name: bytes) -> bytes:
    """Return the row of a listing for this mode and object id."""
    return b"%s %s %s" % (mode, b"commit" if mode == _SUBMODULE_MODE else b"blob", name)


def listing_lines(listing: Listing) -> dict[bytes, bytes]:
    """Return each path's part of the output of `git ls-tree -r -z`, in Git's order."""
    return {path: b"%s\t%s\0" % (listing[path], path) for path in sorted(listing)}


def parse_listing(listed: bytes) -> Listing:
    """Parse the output of `git ls-tree -r -z`, without validating it."""
    lines = (line.partition(b"\t") for line in listed.split(b"\0")[:-1])
    return {path: row for row, _, path in lines}


def is_valid_listing(listing: Listing, algorithm: str) -> bool:
    """Return whether every row has a known mode and a full object id."""
    digits = 2 * hashlib.new(algorithm, usedforsecurity=False).digest_size
    pattern = re.compile(rb"(?:(?:100644|100755|120000) blob|160000 commit) [0-9a-f]{%d}" % digits)
    return all(map(pattern.fullmatch, listing.values()))


def difference(listing: Listing, other: Listing) -> Listing:
    """Return the rows that `with_difference` needs to turn `listing` into `other`."""
    changed = {path: row for path, row in other.items() if listing.get(path) != row}
    return changed | dict.fromkeys(listing.keys() - other.keys(), ABSENT)


def with_difference(listing: Listing, changes: Listing) -> Listing:
    return {path: row for path, row in (listing | changes).items() if row != ABSENT}


def tree_objects(listing: Mapping[bytes, bytes], algorithm: str) -> dict[bytes, bytes]:
    """Build Git's tree object for each directory of a listing. Return their contents by object id, the root last.

    Raise the errors of `directories_of`.
    """
    # The entries of each directory's tree object, each as its sort key and its encoded form.
    members: dict[bytes, list[tuple[bytes, bytes]]] = {directory: [] for directory in directories_of(listing)}
    for path, row in listing.items():
        directory, _, name = path.rpartition(b"/")
        mode = row[:_MODE_CHARS]
        members[directory].append((name, _member(mode, name, id_in(row))))
    trees = {}
    for directory in sorted(members, key=len, reverse=True):  # a directory comes before its parent, which needs its id
        content = b"".join(member for _, member in sorted(members[directory]))
        tree_id = object_id(algorithm, b"tree", len(content), [content])
        trees[tree_id] = content
        if directory:
            parent, _, name = directory.rpartition(b"/")
            sort_key = name + b"/"  # Git sorts a directory as if its name ended with a slash
            members[parent].append((sort_key, _member(_DIRECTORY_MODE, name, tree_id)))
    return trees


def directories_of(paths: Iterable[bytes]) -> list[bytes]:
    """Return all directories that contain `paths`, including the root, which is b"".

    Raise `PistageError` (`too_large`) if they are too many, too deep or too long.
    """
    found = {b"": None}  # used as an ordered set
    size = 0
    for path in paths:
        if path.count(b"/") > _DEPTH_MAX:
            raise PistageError(Code.TOO_LARGE, f"a path has more than {_DEPTH_MAX} levels of directories")
        directory = path.rpartition(b"/")[0]
        while directory not in found:
            found[directory] = None
            size += len(directory)
            if len(found) > limits.BUNDLE_FILES_MAX or size > _DIRECTORY_BYTES_MAX:
                raise PistageError(Code.TOO_LARGE, "the tree has too many directories, or their paths are too long")
            directory = directory.rpartition(b"/")[0]
    return list(found)


def _member(mode: bytes, name: bytes, hexadecimal: bytes) -> bytes:
    """Encode one entry of a tree object. `hexadecimal` is the entry's object id, which Git stores as raw bytes."""
    return b"%s %s\0%s" % (mode, name, bytes.fromhex(hexadecimal.decode()))
