"""Decides which content is sent for each file of a repository, and stages the files so that the listing describes it.

A remote run sends the user's working tree to an agent, which recreates both the files and their Git repository.
The files are staged in a temporary copy of Git's index, so the user's index does not change.

A file is normally sent as it is on disk. In these cases, it is sent as Git checks it out from that index instead:

- The file is managed by LFS. It is sent as its pointer, and its real content is sent separately if a task wants it.
- Another clean filter changes the file, and may encrypt it. `git push` would not reveal the content on disk either.
- The file is "overlooked": it has the flag assume-unchanged or skip-worktree. `git push` would not reveal its edits.
- The file is outside a sparse checkout, so it is not on disk.
- A checkout rewrites the file, for the attribute `eol=crlf`, `ident` or `working-tree-encoding`. It is sent as in a
  clone, whichever line endings it has on disk.

A listing maps each path to a row of the form `MODE TYPE OBJECT_ID`. A scan compares each file with its staged blob, and
gives a `BlobMatch`:

- `EQUAL`: the agent can rebuild the blob from the content that is sent.
- `CONVERTED`: the blob is the file's LFS pointer, or has LF where the file has the CRLF that `eol=crlf` asks for.
- `UNKNOWN`: a filter other than LFS has produced the blob, or the file has changed since it was staged.

Storing blobs is slow, and the agent rebuilds those of `EQUAL` files anyway. Staging therefore computes only object ids.
Afterwards, Git stores just the blobs that are needed for a checkout, or that must be sent in a Git pack.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import Final

from pistage.background import run_in_thread
from pistage.cli.local.packed_files import BlobMatch, ScannedFile, TreeChangedError, scan_file, size_of
from pistage.core.paths.display import display_path
from pistage.errors import Code, PistageError
from pistage.git.local_repository import LocalRepository, StagedTree
from pistage.git.objects import Listing, id_in, object_id, parse_listing, row_of, tree_objects
from pistage.git.working_files import LINK, SUBMODULE, TreeListing, WorkingFile, is_link_target
from pistage.value import Frozen

_NOT_REGULAR: Final = (LINK, SUBMODULE)
_LFS: Final = "lfs"


class UnreadFiles(Frozen):
    """The entries of a working tree, before any file is read.

    `sizes` lacks the LFS files if no task wants their contents. `filters` has the name of each file's filter.
    """

    entries: Mapping[str, WorkingFile]
    sizes: Mapping[str, int]
    filters: Mapping[str, str]


async def find_files(repository: LocalRepository, entries: Mapping[str, WorkingFile], *, has_lfs: bool) -> UnreadFiles:
    """Collect the sizes and filters of files without reading them.

    `entries` has the paths to send, as they are on disk. `has_lfs` means that a task wants the real contents of LFS
    files.
    """
    regular = [path for path, entry in entries.items() if entry.mode not in _NOT_REGULAR]
    filters = await repository.filters_of(regular)
    wanted = [path for path in regular if has_lfs or filters.get(path) != _LFS]
    return UnreadFiles(entries=entries, sizes=await run_in_thread(_sizes, repository.top, wanted), filters=filters)


class StagedFiles:
    """Stages all changes of a working tree as if they were committed. `scan` fills in these attributes:

    - `listing` lists the files of the imagined commit.
    - `files` has the content that a clone of that commit would have at each path. For an LFS file, this is the pointer.
    - `lfs` has the real contents of the LFS files.
    """

    def __init__(self, repository: LocalRepository, algorithm: str, found: UnreadFiles) -> None:
        self._repository = repository
        self._found = found
        self._staged = StagedTree(absent=(), flagged=frozenset())
        self._absent: list[WorkingFile] = []  # with the targets of links
        self._rewritten: set[str] = set()  # the files that a checkout writes differently from their blobs
        self.algorithm = algorithm
        self.listing: Listing = {}
        self.files: dict[str, ScannedFile] = {}
        self.lfs: dict[str, ScannedFile] = {}

    async def scan(self, listed: TreeListing, head: Listing, scratch: Path) -> None:
        """Stage and read the files. `head` is the listing of HEAD, and `scratch` is a temporary directory."""
        await self._stage_object_ids(listed, scratch)
        self._rewritten = {
            *await self._repository.paths_with("eol=crlf"),
            *await self._repository.paths_with("ident"),
            *await self._repository.values_of("working-tree-encoding", map(os.fsdecode, self.listing)),
        }
        self.files = await run_in_thread(self._compare_with_blobs, self._repository.top, self._found.sizes)
        # Storing a blob makes Git read the file again, so store only those that are not available otherwise.
        candidates = {*self.files, *self._found.filters}
        if lacking_blob := [path for path in candidates if not self._is_blob_available(path, head)]:
            await self._store_blobs(lacking_blob)
        self.lfs = {path: file for path, file in self.files.items() if self._is_lfs_content(path, file)}
        await self._check_out_staged_versions(into=scratch / "files")
        if self._staged.absent:
            await self._check_out_absent_files(listed, scratch)

    def checked_links(self) -> dict[str, bytes]:
        """Return the target of each symbolic link, by path.

        Raise TreeChangedError if a path has become a link or a submodule since it was found, or has ceased to be one.
        """
        links = {}
        for path, mode, target_on_disk in (*self._found.entries.values(), *self._absent):
            row = self._row(path)
            listed_mode = row[: len(mode)].decode()  # a row starts with the mode
            if listed_mode != mode and (mode in _NOT_REGULAR or listed_mode in _NOT_REGULAR):
                raise self._changed_error(path)
            if mode == LINK:
                links[path] = self._link_target(path, target_on_disk)
        return links

    async def pointers(self) -> list[str]:
        """Return the LFS files whose contents are not sent."""
        unsent = [path for path, file in self.files.items() if file.is_pointer and path not in self.lfs]
        return [path for path, name in (await self._repository.filters_of(unsent)).items() if name == _LFS]

    async def overlooked_edits(self) -> frozenset[str]:
        """Return the files that have edits which are not sent."""
        return await self._repository.edited(self._staged)

    def rebuilt(self, head: Listing) -> set[bytes]:
        """Return the ids of the blobs and trees that the agent computes from the files and listings."""
        blobs = {id_in(row) for row in self.listing.values() if row.startswith(LINK.encode())}
        blobs |= {id_in(self._row(path)) for path, file in self.files.items() if file.match is BlobMatch.EQUAL}
        trees = set(tree_objects(self.listing, self.algorithm))
        if head != self.listing:
            trees |= tree_objects(head, self.algorithm).keys()
        return blobs | trees

    def converted(self) -> list[bytes]:
        """Return the ids of the staged blobs that the agent cannot rebuild: those that are `CONVERTED` or `UNKNOWN`."""
        return sorted(id_in(self._row(path)) for path, file in self.files.items() if file.match is not BlobMatch.EQUAL)

    async def _stage_object_ids(self, listed: TreeListing, scratch: Path) -> None:
        """Stage the files without storing their blobs, and set `listing`."""
        present = self._found.entries.values()
        self._staged = await self._repository.stage_tree(scratch, listed, present, writes_blobs=False)
        await self._read_listing()
        await self._refuse_invalid_names()

    async def _read_listing(self) -> None:
        """Set `listing` from the temporary index."""
        rows = parse_listing(await self._repository.git("ls-files", "-z", "--stage"))
        listing: Listing = {}
        for path, row in rows.items():
            mode, staged_id, *_ = row.split()  # `ls-files` prints "MODE OBJECT_ID STAGE"
            listing[path] = row_of(mode, staged_id)
        self.listing = listing

    async def _refuse_invalid_names(self) -> None:
        """Raise an error for a file that Git has silently left out, such as one in a directory named `.GIT`."""
        absent = self._missing_from_listing(self._found.entries)
        if not absent:
            return
        # Try once more, because a file is also left out if an editor was replacing it at that moment.
        await self._repository.update_index(absent, "--add", "--remove", "--info-only")
        await self._read_listing()
        for path in self._missing_from_listing(absent):
            file = f"{self._repository.top}/{path}"
            if os.path.lexists(file):  # noqa: ASYNC240 - one quick call
                message = f"Git does not accept the name {display_path(file)}"
                raise PistageError(Code.INVALID, message, hint="rename the file, or add it to .gitignore")
            raise self._changed_error(path)

    def _missing_from_listing(self, paths: Iterable[str]) -> list[str]:
        return [path for path in paths if os.fsencode(path) not in self.listing]

    async def _store_blobs(self, paths: Collection[str]) -> None:
        """Make Git store the blobs of `paths`, and compare the files with them again."""
        # Rewriting the index entries clears their times, so the next update reads each file and stores its blob. If a
        # file changes after that, its checksum reveals the change during the upload.
        rows = b"".join(b"%s\t%s\0" % (self._row(path), os.fsencode(path)) for path in sorted(paths))
        await self._repository.git("update-index", "-z", "--index-info", stdin=rows)
        await self._repository.update_index(paths, "--add", "--remove")
        await self._read_listing()
        sizes = {path: self._found.sizes[path] for path in paths if path in self.files}
        rescanned = await run_in_thread(self._compare_with_blobs, self._repository.top, sizes)
        for path, file in rescanned.items():
            # A file without a filter must match the blob that was just made from it, unless it was edited meanwhile.
            # An edited file keeps its first scan, so that the upload detects the edit by the checksum.
            was_edited = file.match is BlobMatch.UNKNOWN and path not in self._found.filters
            if not was_edited:
                self.files[path] = file

    async def _check_out_staged_versions(self, into: Path) -> None:
        """Check out, without filters, the files that are not sent as they are on disk, and point `files` at these."""
        filters = self._found.filters
        paths = {
            path
            for path in {*filters, *self._staged.flagged}
            if path in self.lfs or self._match_of(path) is BlobMatch.UNKNOWN
        }
        paths |= self._rewritten & self.files.keys()
        if paths:
            await self._repository.write_unfiltered(paths, into, set(filters.values()))
            sizes = await run_in_thread(_sizes, into, paths)
            self.files |= await run_in_thread(self._compare_with_blobs, into, sizes)

    async def _check_out_absent_files(self, listed: TreeListing, scratch: Path) -> None:
        """Check out the files that are outside a sparse checkout, and add them to `files`."""
        into = scratch / "files"
        await self._repository.fetch_files_of_head(scratch)
        self._absent = await self._repository.restore([one.path for one in self._staged.absent], listed, into)
        sizes = await run_in_thread(_sizes, into, [one.path for one in self._absent if one.mode not in _NOT_REGULAR])
        self.files |= await run_in_thread(self._compare_with_blobs, into, sizes)

    def _compare_with_blobs(self, directory: Path, sizes: Mapping[str, int]) -> dict[str, ScannedFile]:
        """Compare each file in `sizes`, as it is below `directory`, with its staged blob."""
        top = str(directory)
        return {
            path: scan_file(
                f"{top}/{path}",
                size,
                id_in(self._row(path)),
                self.algorithm,
                is_lfs=self._found.filters.get(path) == _LFS,
                keeps_cr=path in self._rewritten,
            )
            for path, size in sizes.items()
        }

    def _match_of(self, path: str) -> BlobMatch:
        return self.files[path].match if path in self.files else BlobMatch.UNKNOWN

    def _is_blob_available(self, path: str, head: Listing) -> bool:
        """Return whether a file's staged blob is available without storing it: rebuilt by the agent, or in Git."""
        if path in self._staged.flagged:
            return True  # it was not staged again, so Git already has its blob
        match = self._match_of(path)
        if match is BlobMatch.EQUAL and path not in self._rewritten:
            return True  # the agent rebuilds it; but a rewritten file is checked out from its blob here
        if head.get(os.fsencode(path)) != self._row(path):
            return False  # the blob is new
        # HEAD has the staged blob. It remains to decide whether that blob is right for the file.
        if match is not BlobMatch.UNKNOWN:
            return True
        if path not in self.files:
            return True  # an LFS file whose content no task wants, so it was not scanned
        # Trust the result of another filter, because running it again is slow, and encryption may give another result.
        # Without such a filter, the file has been edited.
        return self._found.filters.get(path) not in {None, _LFS}

    def _is_lfs_content(self, path: str, file: ScannedFile) -> bool:
        return file.match is BlobMatch.CONVERTED and self._found.filters.get(path) == _LFS

    def _link_target(self, path: str, written: bytes) -> bytes:
        """Return a link's target as Git has staged it. `written` is the target on disk."""
        if not is_link_target(written):
            message = (
                f"Git tracks {display_path(f'{self._repository.top}/{path}')} as a link, but it has no valid target"
            )
            raise PistageError(Code.INVALID, message, hint="restore it, or make it a file with `git rm --cached`")
        # Git converts the separators of a link on Windows, and the line endings of a file that stands for a link.
        for target in (written, written.replace(b"\\", b"/"), written.replace(b"\r\n", b"\n")):
            if object_id(self.algorithm, b"blob", len(target), [target]) == id_in(self._row(path)):
                return target
        raise self._changed_error(path)

    def _row(self, path: str) -> bytes:
        """Return a path's row in `listing`. Raise TreeChangedError if it has none, since the file has disappeared."""
        if (row := self.listing.get(os.fsencode(path))) is None:
            raise self._changed_error(path)
        return row

    def _changed_error(self, path: str) -> TreeChangedError:
        return TreeChangedError.of(f"{self._repository.top}/{path}")


def _sizes(top: Path, paths: Iterable[str]) -> dict[str, int]:
    directory = str(top)
    return {path: size_of(f"{directory}/{path}") for path in paths}
