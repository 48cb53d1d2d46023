"""Collects the files of one Git checkout in a temporary directory, from which they are later written to a workspace.

The collected files are unaffected by later changes to the repository that they came from.
"""

from __future__ import annotations

import hashlib
import os
import posixpath
import shutil
import sys
from collections.abc import AsyncGenerator, Callable, Collection, Generator, Iterable, Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import Final, NamedTuple

from pistage.agent.files.file_times import SECOND_NS, lookalikes, time_offsets, touched
from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.common.file_trees import display_path, path_sort_key
from pistage.background import run_in_thread
from pistage.core import limits
from pistage.core.paths.containment import is_clean
from pistage.core.paths.filters import NOT, expression_of_list
from pistage.core.paths.selection import leaves
from pistage.core.plans.plan import FailureClass
from pistage.core.reuse.files import digest_of_file
from pistage.core.values.sizes import size_text
from pistage.git.objects import LFS_POINTER_START
from pistage.git.working_files import is_link_target
from pistage.value import replace
from pistage.wire.bundles import BundleEntry, FileKind

DIRECTORY_DIGEST: Final = "/"  # stands in for the digest of any directory
_PIECE_BYTES: Final = 1 * limits.MIB
_NEVER_THERE: Final = "a checkout has no ignored files, and submodules only with checkout.submodules"


def refusal(reason: str) -> ExecutionError:
    """Build the error for a permanent checkout failure, which a retry would not fix."""
    return ExecutionError(FailureClass.REFUSED, reason)


class FilePart(NamedTuple):
    """The `size` bytes at `offset` of a scratch file that holds the contents of many files."""

    file: str
    offset: int
    size: int


class CheckoutFiles:
    """Collects the files, directories and links of a Git checkout before they are written to a workspace.

    File contents are held in the temporary directory `scratch`, which the caller creates and removes. A directory must
    be added before its contents, and no path can be added twice, so nothing is ever written through a symbolic link.
    The methods that add entries are blocking, and raise ExecutionError or OSError.
    """

    def __init__(self, scratch: Path, *, bytes_max: int) -> None:
        self.scratch = scratch
        self.size = 0
        self.remarks: list[str] = []  # user-facing warnings about how the checkout differs from a clone
        # The object format, such as "sha1", of each repository by its path prefix: "" or, for a submodule, "lib/".
        self.repositories: dict[str, str] = {}
        self._bytes_max = bytes_max
        self._entries: dict[str, BundleEntry] = {}
        self._contents: dict[str, str | FilePart | bytes] = {}  # a scratch file's path, a part of one, or the bytes

    def has_directory(self, path: str) -> bool:
        """Return whether a directory was added at `path`."""
        return path in self._entries and self._entries[path].kind is FileKind.DIRECTORY

    def entry_at(self, path: str) -> BundleEntry | None:
        """Return what was added at `path`."""
        return self._entries.get(path)

    def refuse_unless_room(self, count: int, size: int) -> None:
        """Raise ExecutionError if the checkout would exceed its limit on the number of files or on total size.

        `count` is the number of entries about to be added, and `size` is their total size in bytes.
        """
        if len(self._entries) + count > limits.BUNDLE_FILES_MAX:
            raise refusal(f"it has more than {limits.BUNDLE_FILES_MAX:,} files")
        if self.size + size > self._bytes_max:
            raise refusal(f"it has more than {size_text(self._bytes_max)}, which is the agent's mirror_max")

    def raise_limit(self, size: int) -> None:
        """Allow `size` more bytes, for files that do not count against the size limit."""
        self._bytes_max += size

    def add_directory(self, path: str) -> None:
        """Add an empty directory."""
        self._add(BundleEntry(path=path, kind=FileKind.DIRECTORY, mode=0o755))

    def add_parents(self, path: str) -> None:
        """Add the missing parent directories of `path`."""
        parent = path.rpartition("/")[0]
        if parent and not self.has_directory(parent):
            self.add_parents(parent)
            self.add_directory(parent)

    def add_link(self, path: str, target: bytes) -> None:
        """Add a symbolic link. Its target is unrestricted, because only steps follow it."""
        if not is_link_target(target):
            raise refusal(f"the link {display_path(path)} has an invalid target")
        self._add(BundleEntry(path=path, kind=FileKind.LINK, mode=0o777, target=os.fsdecode(target)))

    def add_text(self, path: str, text: str) -> None:
        """Add a small file with the content `text`."""
        self._contents[path] = content = os.fsencode(text)
        self._add(BundleEntry(path=path, size=len(content)))

    def add_file(self, path: str, source: str | Path, *, is_executable: bool = False, may_change: bool = False) -> None:
        """Add the current content of the file `source` to the checkout at `path`.

        Set `may_change` if `source` might be modified in place, so that it is copied. Otherwise a hard link is used
        where possible, which is safe for files that Git writes because it only ever replaces them.
        """
        kept = f"{self.scratch}/{len(self._entries)}"  # the number of entries so far makes a unique name
        if may_change or not _try_hard_link(source, kept):
            shutil.copyfile(source, kept)
        self._contents[path] = kept
        size = os.stat(kept).st_size  # noqa: PTH116 - a Path for each of many files takes longer than the call
        self._add(BundleEntry(path=path, mode=0o755 if is_executable else 0o644, size=size))

    def add_part(self, path: str, part: FilePart, *, is_executable: bool) -> None:
        """Add a file whose content is in the scratch directory already."""
        self._contents[path] = part
        self._add(BundleEntry(path=path, mode=0o755 if is_executable else 0o644, size=part.size))

    def share_repositories(self) -> None:
        """Configure each repository so that the files that Git creates in `.git` are writable by all users."""
        for prefix in self.repositories:
            path = f"{prefix}.git/config"
            # No path can be added twice, so remove the entry first. Its content stays in `_contents` for `read`.
            self.size -= self._entries.pop(path).size
            self.add_text(path, os.fsdecode(self.read(path)) + "[core]\n\tsharedRepository = 0666\n")
            for name in ("COMMIT_EDITMSG", "FETCH_HEAD"):  # Git ignores the setting when it creates these
                self.add_text(f"{prefix}.git/{name}", "")

    def add_lfs_objects(self, prefix: str, paths: Iterable[str]) -> list[str]:
        """Also add the Git LFS files at `paths` to the checkout's `.git/lfs/objects`, so that Git can restore them in a
        step.

        `prefix` is the repository's directory in the checkout. Returns the paths that were skipped because they contain
        only an LFS pointer.
        """
        pointers = []
        for path in paths:
            entry = self._entries.get(prefix + path)
            if entry is None or not entry.size:
                continue
            content = self._contents[entry.path]
            if (name := _lfs_name(content)) is None:
                pointers.append(path)
                continue
            place = f"{prefix}.git/lfs/objects/{name[:2]}/{name[2:4]}/{name}"
            if place not in self._entries:
                self.add_parents(place)
                # Does not count against the size limit, since the agent stores the content only once.
                self.raise_limit(entry.size)
                self._add(BundleEntry(path=place, size=entry.size))
                self._contents[place] = content
        return pointers

    def read(self, path: str) -> bytes:
        """Return the content of an added file."""
        return b"".join(parts_of(self._contents[path]))

    def overwrite(self, path: str, content: bytes) -> None:
        """Replace the content of a file that was already added to the checkout.

        The new content must have the same size.
        """
        assert len(content) == self._entries[path].size, "the size must not change"
        self._contents[path] = content

    def _add(self, entry: BundleEntry) -> None:
        parent = entry.path.rpartition("/")[0]
        lacks_parent = parent and not self.has_directory(parent)
        if entry.path in self._entries or lacks_parent or not is_clean(entry.path):
            raise refusal(f"the path {display_path(entry.path)} is a duplicate or is invalid")
        self.refuse_unless_room(1, entry.size)
        self._entries[entry.path] = entry
        self.size += entry.size

    def keep_only(self, patterns: Sequence[str]) -> None:
        """Reduce the checkout to the files that match `patterns`, without `.git` or empty directories.

        Raises ExecutionError if no file matches, or if a matching symbolic link points to a path that does not match.
        Without these checks, a task that searches for files, such as tests, could pass because it finds none.
        """
        is_selected = expression_of_list(patterns).fullmatch
        outside_git = (one for one in self._entries.values() if "/.git/" not in f"/{one.path}/")
        files = {one.path for one in outside_git if one.kind is not FileKind.DIRECTORY and is_selected(one.path)}
        if not files:
            raise refusal(f"reuse.paths ({display_path(', '.join(patterns))}) select no file; {_NEVER_THERE}")
        self._warn_of_unused_patterns(patterns, files)
        kept = _with_parents(files)
        self._refuse_links_to_unselected(files, kept, is_selected)
        self._entries = {path: self._entries[path] for path in kept}
        self.repositories = {}

    def _warn_of_unused_patterns(self, patterns: Sequence[str], files: set[str]) -> None:
        for pattern in patterns:
            if pattern.startswith(NOT):
                continue
            matches = expression_of_list([pattern]).fullmatch
            if not any(matches(path) for path in files):
                self.remarks.append(f"{display_path(pattern)} in reuse.paths selects no file; {_NEVER_THERE}")

    def _refuse_links_to_unselected(
        self, files: set[str], kept: set[str], is_selected: Callable[[str], object]
    ) -> None:
        """Raise ExecutionError if a link among `files` points to a path in the checkout that is not selected.

        `kept` holds `files` and their parent directories. The link is rejected even if its target does not exist. A
        task's result is reused while the selected files stay the same, so no other file may affect the outcome.
        """
        for link in sorted(path for path in files if self._entries[path].kind is FileKind.LINK):
            target = posixpath.normpath(posixpath.join(posixpath.dirname(link), self._entries[link].target))
            is_below_root = target != "." and not leaves(target)
            if is_below_root and target not in kept and not is_selected(target):
                raise refusal(
                    f"the link {display_path(link)} points to {display_path(target)}: "
                    "add that to reuse.paths, or exclude the link"
                )

    def entries(self, *, at_s: int, is_open: bool, mounted: Collection[str] = ()) -> list[BundleEntry]:
        """Return the checkout's files, directories and links to write into the workspace, sorted by path.

        Every entry gets the modification time `at_s`. With `is_open`, every entry is writable by all users.

        `mounted` lists the task's mount points in the workspace. Entries under a mount point are omitted. A file is
        also omitted if its path is needed as a parent directory of a mount point.
        """
        added_mode = 0o022 if is_open else 0
        entries = []
        for entry in sorted(self._entries.values(), key=lambda entry: path_sort_key(entry.path)):
            if not any(_is_hidden(entry, directory) for directory in mounted):
                entries.append(replace(entry, mode=entry.mode | added_mode, mtime_ns=at_s * SECOND_NS))
        return entries

    def touched(self, entries: Sequence[BundleEntry], mtime_ns: int) -> list[BundleEntry]:
        """Return `entries` with the modification time `mtime_ns`. This call blocks.

        Files with the same name and size but different contents get slightly different times, so that tools which
        compare only size and time can tell them apart.
        """
        groups = lookalikes(entries)
        digests = {entry.path: self._content_digest(entry.path) for group in groups for entry in group}
        offsets = time_offsets(groups, digests)
        return touched(entries, mtime_ns, offsets)

    def _content_digest(self, path: str) -> str:
        return digest_of_file(mode=0, target="", content=parts_of(self._contents[path]))

    def digests(self, entries: Sequence[BundleEntry]) -> dict[str, str]:
        """Return a digest of each entry's kind, mode and content, keyed by path. This call blocks."""
        found = {}
        for entry in entries:
            content = parts_of(self._contents[entry.path]) if entry.size else ()
            digest = digest_of_file(entry.mode, entry.target, content)
            found[entry.path] = DIRECTORY_DIGEST if entry.kind is FileKind.DIRECTORY else digest
        return found

    async def contents(self, entries: Sequence[BundleEntry]) -> AsyncGenerator[bytes | bytearray]:
        """Yield the concatenated contents of `entries` in chunks."""
        with closing(self._pieces(entries)) as pieces:
            while piece := await run_in_thread(next, pieces, b""):  # b"" marks the end
                yield piece

    def _pieces(self, entries: Sequence[BundleEntry]) -> Generator[bytes]:
        """Yield the contents of `entries`, with small files joined into pieces of at least `_PIECE_BYTES`."""
        parts: list[bytes] = []
        size = 0
        for entry in entries:
            if not entry.size:
                continue
            for part in parts_of(self._contents[entry.path]):
                parts.append(part)
                size += len(part)
                if size >= _PIECE_BYTES:
                    yield b"".join(parts)
                    parts = []
                    size = 0
        yield b"".join(parts)


def parts_of(content: str | FilePart | bytes) -> Iterator[bytes]:
    """Yield a content in pieces. A string is the path of a file."""
    if isinstance(content, bytes):
        yield content
        return
    if isinstance(content, str):
        content = FilePart(file=content, offset=0, size=sys.maxsize)  # the whole file, however long it is
    file, offset, size = content
    end = offset + size
    opened = os.open(file, os.O_RDONLY | os.O_CLOEXEC)
    try:
        while offset < end and (part := os.pread(opened, min(end - offset, _PIECE_BYTES), offset)):
            offset += len(part)
            yield part
    finally:
        os.close(opened)


def _lfs_name(content: str | FilePart | bytes) -> str | None:
    """Return the name of the LFS object with this content, or None if the content is a pointer."""
    digest = hashlib.sha256()
    for number, part in enumerate(parts_of(content)):
        if number == 0 and part.startswith(LFS_POINTER_START):
            return None
        digest.update(part)
    return digest.hexdigest()


def _with_parents(files: set[str]) -> set[str]:
    """Return the paths `files` and all directories above them, except the checkout's root ("")."""
    paths = files
    level = files
    while level:
        parents = {path.rpartition("/")[0] for path in level}
        level = parents - paths - {""}  # only the new ones
        paths = paths | level
    return paths


def _try_hard_link(source: str | Path, target: str) -> bool:
    try:
        os.link(source, target)
    except OSError:  # for example, the file system has no hard links
        return False
    return True


def _is_hidden(entry: BundleEntry, directory: str) -> bool:
    """Return whether a mount at `directory` keeps `entry` out of the workspace. A mount at "" covers all of it."""
    blocks_mount_point = entry.kind is not FileKind.DIRECTORY and directory.startswith(f"{entry.path}/")
    is_in_mount = not directory or f"{entry.path}/".startswith(f"{directory}/")
    return blocks_mount_point or is_in_mount
