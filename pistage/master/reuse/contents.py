"""Computes digests of a task's input files for result reuse: from a commit, a working tree, or artifacts.

A "bundle" is the id of a stored set of files, such as an artifact or an uploaded working tree. Its root lists the
blocks that hold the files' data (`contents`) and the list of files (`entries`). The root itself holds `outer_links`,
the symbolic links that point outside the artifact.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import tempfile
from collections.abc import Awaitable, Callable, Container, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from pistage.core import limits
from pistage.core.bounded_cache import BoundedCache
from pistage.core.machine.repositories.rows import StoredRepository
from pistage.core.paths.filters import expression_of_list, reached_submodules
from pistage.core.plans.git import GitFacts
from pistage.core.reuse.files import CommitFiles, digest_of_file, shapes_checkout
from pistage.errors import Code, PistageError
from pistage.file_status import exists
from pistage.git import working_files as tree
from pistage.git.local_repository import LocalRepository
from pistage.git.program import COMMAND_S
from pistage.git.user_git import run_git_in_tree
from pistage.master.files.bundle_reader import BundleReader
from pistage.master.repositories.history import QUERY_S, CommitHistory
from pistage.master.reuse.uploaded_listings import UploadedCommit, read_listing
from pistage.value import Frozen
from pistage.wire import StoredFiles
from pistage.wire.bundles import BundleEntry

Patterns = tuple[str, ...]
_RECENT_BYTES: Final = 16 * limits.MIB
_MODES: Final = {tree.REGULAR: 0o644, tree.EXECUTABLE: 0o755, tree.LINK: 0o777}


class SelectedFiles(Frozen):
    """The digest of the files that a list of patterns selects in a commit, and the patterns that select none."""

    digest: str
    empty: Patterns


class ContentDigests:
    """Computes digests of the files in commits, working trees and artifacts, for result reuse.

    Methods raise PistageError.

    Commits and artifacts are immutable, so their digests are cached. The callback `opened_trees` returns the local
    working trees that may be read. Its default returns none.
    """

    def __init__(
        self,
        bundles: BundleReader,
        history_of: Callable[[StoredRepository], CommitHistory],
        opened_trees: Callable[[], Container[str]] = tuple,
    ) -> None:
        self._bundles = bundles
        self._history_of = history_of
        self._opened_trees = opened_trees
        self._recent: BoundedCache[str] = BoundedCache(_RECENT_BYTES)  # the results of `of_bundle`
        self._selections: BoundedCache[SelectedFiles] = BoundedCache(_RECENT_BYTES)

    async def of_commit(self, repository: StoredRepository, commit: str, wanted: Sequence[Patterns]) -> list[str]:
        """Hash the files that path patterns select in a commit, and return one digest for each pattern list in
        `wanted`.

        The commit's files are listed at most once.
        """
        return [one.digest for one in await self.selections(repository, commit, wanted)]

    async def selections(
        self, repository: StoredRepository, commit: str, wanted: Sequence[Patterns]
    ) -> list[SelectedFiles]:
        """Hash the files that path patterns select in a commit, to detect changes to a task's input files.

        `wanted` holds several lists of patterns. For each list, the result has a digest of the matching files, and the
        patterns that match no file. The commit's files are listed at most once.
        """
        return await self._selections_of((repository.id, commit), partial(self._list_files, repository, commit), wanted)

    async def of_upload(self, bundle: str, wanted: Sequence[Patterns]) -> list[SelectedFiles]:
        """Like `selections`, for an uploaded working tree. Equal files have the same digests as in a commit."""
        return await self._selections_of(("", bundle), partial(read_listing, self._bundles, bundle), wanted)

    async def _selections_of(
        self, source: tuple[str, str], list_files: Callable[[], Awaitable[bytes]], wanted: Sequence[Patterns]
    ) -> list[SelectedFiles]:
        """Return the cached selections if all of them are cached. Otherwise list the files, and compute them all.

        `source` identifies the files in the cache: a repository id and a commit, or "" and an uploaded bundle.
        """
        known = [self._selections.get((*source, one)) for one in wanted]
        if None not in known:
            return list(filter(None, known))  # removes nothing, but narrows the type
        found = await asyncio.to_thread(_selections_in, CommitFiles(await list_files()), wanted)
        for patterns, selected in zip(wanted, found, strict=True):
            self._selections.keep((*source, patterns), selected, sum(map(len, patterns)))
        return found

    async def paths_in_upload(self, bundle: str) -> list[str]:
        """Return the paths of the files and links of an uploaded working tree."""
        return await asyncio.to_thread(CommitFiles(await read_listing(self._bundles, bundle)).paths)

    async def changed_in_upload(
        self, repository: StoredRepository, old: str, git: GitFacts, patterns: Patterns
    ) -> list[str]:
        """Like `changed`, for the differences between the commit `old` and the uploaded tree of `git`."""
        assert git.remote is not None, "the run has no uploaded tree"
        listed = await read_listing(self._bundles, git.remote.bundle)
        uploaded = UploadedCommit(listed, self._history_of(repository).without_fetches(), git)
        paths = await uploaded.changed_paths(old, git.commit, from_merge_base=False) or ()
        return await asyncio.to_thread(_among, paths, patterns)

    async def paths_in(self, repository: StoredRepository, commit: str) -> list[str]:
        """Return the paths of a commit's files and links."""
        return await asyncio.to_thread(CommitFiles(await self._list_files(repository, commit)).paths)

    async def _list_files(self, repository: StoredRepository, commit: str) -> bytes:
        try:
            async with asyncio.timeout(QUERY_S):
                return await self._history_of(repository).list_files(commit)
        except TimeoutError:
            raise PistageError(Code.UNAVAILABLE, f"the commit was not fetched within {QUERY_S:g} s") from None

    async def list_earlier_files(self, repository: StoredRepository, commit: str, other: str | None) -> bytes:
        """List the files of an earlier commit, as `git ls-tree` output, to compare with a run's files.

        If a second commit `other` is given, the merge base of `commit` and `other` is listed instead.
        """
        return await self._history_of(repository).list_earlier_files(commit, other)

    async def changed(self, repository: StoredRepository, old: str, new: str, patterns: Patterns) -> list[str]:
        """Return the files that match `patterns` and differ between the commits `old` and `new`.

        This never fetches from the Git server. If the comparison would need a fetch, the list is empty.
        """
        paths = await self._history_of(repository).changed_paths(old, new) or ()
        return await asyncio.to_thread(_among, paths, patterns)

    async def of_tree(self, top: str, patterns: Patterns, *, has_submodules: bool) -> dict[str, str]:
        """Return the digests, by path, of the matching files in a working tree, as a checkout would contain them."""
        if top not in self._opened_trees():
            raise PistageError(Code.FORBIDDEN, "`pistage run` has not opened this working tree")
        found: dict[str, str] = {}
        prefixes = [""]  # the directory of each repository below `top`, starting with the main one
        try:
            for prefix in prefixes:  # the list grows as submodules are found
                listed = await tree.list_tree(partial(run_git_in_tree, Path(top, prefix), timeout_s=COMMAND_S))
                files = await asyncio.to_thread(list, tree.working_files(Path(top, prefix), listed))
                found |= await asyncio.to_thread(_digests_of, top, prefix, files, patterns)
                if listed.sparse or listed.assumed:
                    found |= await _digests_of_staged(top, prefix, listed, files, patterns)
                if has_submodules:
                    submodules = [prefix + one.path for one in files if one.mode == tree.SUBMODULE]
                    cloned = [path for path in submodules if exists(Path(top, path, ".git"))]
                    prefixes += [f"{path}/" for path in cloned]
        except OSError as error:
            raise PistageError(Code.UNAVAILABLE, f"a file cannot be read: {error.strerror}") from None
        return found

    async def of_bundle(self, bundle: str) -> str:
        """Return a digest of an artifact's file names, modes and contents.

        Timestamps are excluded, because a rebuild changes them.
        """
        known = self._recent.get(bundle)
        if known is None:
            root = await self._bundles.root(bundle)
            digest = hashlib.sha256(b"".join(block.digest for block in root.contents))
            for number in range(len(root.entries)):  # the file list is stored in blocks
                digest.update(await asyncio.to_thread(_without_times, await self._bundles.entries(root, number)))
            if root.outer_links:
                digest.update(await asyncio.to_thread(_without_times, await self._bundles.outer_links(root)))
            if root.keeps_times:
                digest.update(b"keeps times")
            known = digest.hexdigest()
            self._recent.keep(bundle, known, size_bytes=0)  # the cache charges its minimum size
        return known

    async def of_artifacts(self, stored: Iterable[StoredFiles]) -> dict[str, str]:
        """Return a string for each directory in which a task receives artifacts. It changes whenever the files do.

        The string joins the digests of the directory's artifacts, each prefixed with what else affects its files.
        """
        found: dict[str, str] = {}
        for one in stored:  # several artifacts may share one directory
            # An artifact with a `source` is restored to the directory that it was stored from, the root's `top`.
            top_prefix = ascii((await self._bundles.root(one.bundle)).top) if one.source else ""
            # From a matrix job with other values (`is_foreign`), the task gets only a part of the artifact.
            partial_prefix = "only common files of " if one.is_foreign else ""
            description = partial_prefix + top_prefix + await self.of_bundle(one.bundle)
            found[one.directory] = found.get(one.directory, "") + description
        return found

    async def refuse_unless_whole(self, bundles: Iterable[str]) -> None:
        """Check that these artifacts are still stored completely, without reading their file contents.

        Raises PistageError if any data is lost.
        """
        for bundle in bundles:
            await self._bundles.refuse_unless_whole(await self._bundles.root(bundle))


async def _digests_of_staged(
    top: str, prefix: str, listed: tree.TreeListing, present: Sequence[tree.WorkingFile], patterns: Patterns
) -> Mapping[str, str]:
    """Return the digests of the matching files that a checkout takes from Git's index instead of the disk."""
    matches = expression_of_list(patterns).fullmatch
    repository = LocalRepository(Path(top, prefix), COMMAND_S)
    with tempfile.TemporaryDirectory(prefix="pistage-") as scratch:
        staged = await repository.stage_tree(Path(scratch), listed, present, writes_blobs=False)
        paths = await repository.edited(staged) | {one.path for one in staged.absent}
        wanted = [path for path in paths if matches(prefix + path)]
        restored = await repository.restore(wanted, listed, Path(scratch, "files", prefix))
        return await asyncio.to_thread(_digests_of, f"{scratch}/files", prefix, restored, patterns)


def _selections_in(files: CommitFiles, wanted: Sequence[Patterns]) -> list[SelectedFiles]:
    return [SelectedFiles(digest=files.digest(one), empty=files.empty_patterns(one)) for one in wanted]


def _among(paths: Sequence[str], patterns: Patterns) -> list[str]:
    """Return the changed `paths` that affect the digest for `patterns`. A path that ends in "/" is a submodule."""
    matches = expression_of_list(patterns).fullmatch
    submodules = reached_submodules(patterns, [path.removesuffix("/") for path in paths if path.endswith("/")])
    files = (path for path in paths if not path.endswith("/"))
    # A file such as .gitattributes counts without matching, because it changes how the matching files are checked out.
    named = [path for path in files if matches(path) or shapes_checkout(patterns, path)]
    named += submodules
    if named:
        return named
    # .gitmodules is part of the digest even if no submodule changed.
    return [path for path in paths if path == ".gitmodules"]


def _digests_of(top: str, prefix: str, files: Sequence[tree.WorkingFile], patterns: Patterns) -> Mapping[str, str]:
    """Hash the matching `files` of the repository in the subdirectory `prefix` of `top`. Return the digests by path."""
    matches = expression_of_list(patterns).fullmatch
    found = {}
    for one in files:
        path = prefix + one.path
        if one.mode == tree.SUBMODULE or not matches(path):
            continue
        if one.mode == tree.LINK:
            link_target = os.fsdecode(one.target)
            found[path] = digest_of_file(_MODES[one.mode], link_target, ())  # a link has no content
            continue
        with Path(top, path).open("rb") as file:
            pieces = iter(partial(file.read, limits.MIB), b"")
            found[path] = digest_of_file(_MODES[one.mode], "", pieces)  # a regular file has no link target
    return found


def _without_times(entries: Sequence[BundleEntry]) -> bytes:
    return "".join(ascii((one.path, int(one.kind), one.mode, one.size, one.target)) for one in entries).encode()
