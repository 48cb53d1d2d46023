"""The layout of an uploaded tree: the bundle in which `pistage run --remote` sends a working tree.

A bundle is a stored set of files. From this one, an agent rebuilds the user's working files and Git repositories. N is
the position of a repository in the manifest: 0 is the main repository, and the others are submodules. DEPTH is a number
of commits, as in `git clone --depth`.

| path in the bundle | content |
| --- | --- |
| `listing` | the working files as `git ls-tree -r -z` would list them after a commit; always the first file |
| `manifest` | a `TreeManifest` |
| `git/N/listing` | the same listing for a submodule |
| `git/N/committed` | the rows in which HEAD's tree differs from the listing; mode 000000 marks a path that HEAD lacks |
| `git/N/refs-DEPTH` | the refs of a checkout with that depth, as lines of an object id, a space and a name |
| `git/N/pack-DEPTH` | a Git pack of the objects for that depth, except those in the packs of smaller depths |
| `files/PATH` | a working file or link, or the directory of a submodule; for an LFS file, its pointer |
| `lfs/PATH` | the content of an LFS file, if a task wants LFS |

The packs omit the objects that the agent can rebuild from the files and listings, and modification times are not
stored. An edit or a commit therefore changes little of the bundle, and the next upload is small.

The whole bundle comes from a user, so readers must validate what they use.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Final

import msgspec

from pistage.errors import Code, PistageError
from pistage.value import Frozen
from pistage.wire.bundles import BundleEntry, FileKind

LISTING: Final = "listing"
MANIFEST: Final = "manifest"
FILES: Final = "files/"
LFS_CONTENTS: Final = "lfs/"
#: The limit of a listing, and of every other file that is read into memory.
LISTING_BYTES_MAX: Final = 64 * 1024 * 1024
_GIT: Final = "git/"
_DEPTHS_MAX: Final = 100  # the agent may start a process for each

# A Git object id in hex, either SHA-1 or SHA-256, or "".
_ObjectId = Annotated[str, msgspec.Meta(pattern=r"\A([0-9a-f]{40}|[0-9a-f]{64}|)\Z")]


class UploadedHistory(Frozen):
    """The Git history for checkouts with one `depth`. `boundary` lists the commits whose parents are left out."""

    depth: Annotated[int, msgspec.Meta(ge=0)]
    boundary: tuple[_ObjectId, ...] = ()


class UploadedRepository(Frozen):
    """The main repository or a submodule.

    `histories` begins with the shortest history. `commit` is "" if the repository has no commits yet.
    """

    prefix: bytes  # empty, or a submodule's path with a trailing slash
    commit: _ObjectId
    is_sha256: bool
    histories: Annotated[tuple[UploadedHistory, ...], msgspec.Meta(min_length=1, max_length=_DEPTHS_MAX)]
    url: bytes = b""
    submodules: tuple[tuple[bytes, bytes], ...] = ()  # the name and URL of each


class TreeManifest(Frozen):
    """The repositories of an uploaded tree, each before its submodules."""

    repositories: Annotated[tuple[UploadedRepository, ...], msgspec.Meta(min_length=1)]
    has_submodules: bool = False  # whether submodules were requested for the upload
    has_lfs: bool = False

    def pack(self) -> bytes:
        return msgspec.msgpack.encode(self)


def unpack_manifest(packed: bytes) -> TreeManifest:
    """Deserialize a manifest. Raise `PistageError` (`invalid`) if it is malformed."""
    try:
        manifest = msgspec.msgpack.decode(packed, type=TreeManifest)
    except msgspec.DecodeError, UnicodeError, RecursionError:
        raise damaged_tree("its manifest is malformed") from None
    for repository in manifest.repositories:
        id_chars = 64 if repository.is_sha256 else 40
        if repository.commit and len(repository.commit) != id_chars:
            raise damaged_tree("a commit id does not match its repository's hash algorithm")
    return manifest


def git_file(repository: int, name: str) -> str:
    """Return the path of a file that describes the repository with this position in the manifest."""
    is_main_listing = repository == 0 and name == LISTING
    return LISTING if is_main_listing else f"{_GIT}{repository}/{name}"


def listing_size(entries: Sequence[BundleEntry]) -> int:
    """Return the size of the listing, which is the bundle's first file. `entries` need only begin with that file.

    Raise `PistageError` (`invalid`) if there is no listing.
    """
    if not entries or entries[0].path != LISTING or entries[0].kind is not FileKind.FILE:
        raise damaged_tree("it has no listing")
    if entries[0].size > LISTING_BYTES_MAX:
        raise damaged_tree("its listing is too long")
    return entries[0].size


def check_layout(entries: Sequence[BundleEntry]) -> None:
    """Raise `PistageError` (`invalid`) unless these are all entries of an uploaded tree."""
    listing_size(entries)  # called only for its checks
    if not any(entry.path == MANIFEST for entry in entries):
        raise damaged_tree("it has no manifest")
    for entry in entries:
        _check_entry(entry)


def damaged_tree(reason: str) -> PistageError:
    """Build the error for a bundle that is no uploaded tree."""
    return PistageError(
        Code.INVALID, f"the uploaded tree is not valid: {reason}", hint="run `pistage run --remote` again"
    )


def _check_entry(entry: BundleEntry) -> None:
    if entry.is_outer:  # a link that points outside the bundle
        raise damaged_tree("it has a link outside its list of files")
    if entry.path.startswith(FILES):
        if ".git" in entry.path.lower().split("/"):
            raise damaged_tree("it has a path in .git")
        return
    is_known = entry.path in {LISTING, MANIFEST} or entry.path.startswith((_GIT, LFS_CONTENTS))
    if not is_known or entry.kind is not FileKind.FILE:
        raise damaged_tree("it has an unknown entry")
