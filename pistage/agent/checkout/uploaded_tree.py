"""Checkouts of a working tree that a user has uploaded with `pistage run --remote`.

The files come from the masters' block store, and never from a Git server. See `pistage.wire.uploaded_tree`.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Final

from pistage.agent.checkout.bundle_files import BundleFiles
from pistage.agent.checkout.files import CheckoutFiles, FilePart, refusal
from pistage.agent.checkout.uploaded_repository import RepositoryBuilder, read_small_file
from pistage.agent.files.transfers import FileTransfers
from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.background import run_in_thread
from pistage.core.paths.filters import expression_of_list
from pistage.core.plans.git import Checkout, GitFacts
from pistage.core.plans.plan import FailureClass
from pistage.errors import PistageError
from pistage.git.objects import directories_of
from pistage.git.submodules import SUBMODULES_MAX
from pistage.wire import Assign
from pistage.wire.bundles import BundleEntry, FileKind
from pistage.wire.uploaded_tree import (
    FILES,
    LFS_CONTENTS,
    MANIFEST,
    TreeManifest,
    check_layout,
    damaged_tree,
    unpack_manifest,
)

_AGAIN: Final = "run `pistage run --remote` again"


class UploadedTreeSource:
    """A `CheckoutSource` for the uploaded tree of a remote run. A task with `reuse` downloads only its own files."""

    def __init__(self, transfers: FileTransfers, *, timeout_s: float) -> None:
        self._transfers = transfers
        self._timeout_s = timeout_s

    async def collect(self, assign: Assign, git: GitFacts, checkout: Checkout, files: CheckoutFiles) -> None:
        patterns = None if assign.task.reuse is None else assign.task.reuse.paths
        try:
            await self._collect(git, checkout, patterns, files)
        except PistageError as error:  # the same upload would fail again
            raise refusal(f"{error.message}; {error.hint}" if error.hint else error.message) from None

    async def _collect(
        self, git: GitFacts, checkout: Checkout, patterns: Sequence[str] | None, files: CheckoutFiles
    ) -> None:
        """Download the tree into `files`.

        `patterns` is the task's `reuse.paths`, or None if the task has no `reuse`. A task with `reuse` gets only the
        matching files, and no `.git`.
        """
        assert git.remote is not None
        with _downloading():
            bundle = await BundleFiles.open(self._transfers, git.remote.bundle)
        await run_in_thread(check_layout, list(bundle.entries.values()))
        manifest = await _download_manifest(bundle, files)
        if checkout.has_submodules and not manifest.has_submodules:
            raise refusal("the task needs submodules, but they were not uploaded; set checkout.submodules in the file")
        if checkout.has_lfs and not manifest.has_lfs:
            raise refusal("the task needs LFS files, but they were not uploaded; set checkout.lfs in the file")
        chosen = await run_in_thread(_chosen_entries, bundle, checkout, patterns)
        builders = _builders(manifest, checkout) if patterns is None else []
        paths = _paths_to_download(bundle, checkout, chosen, builders)
        parts = await _download(bundle, paths, files, "uploaded")
        await run_in_thread(_add_files, files, chosen, parts)
        for builder in builders:
            await builder.add_to(files, parts, git, timeout_s=self._timeout_s)
        if any(builder.is_short for builder in builders):
            files.remarks.append("the checkout lacks older commits, which were not uploaded")


async def _download_manifest(bundle: BundleFiles, files: CheckoutFiles) -> TreeManifest:
    parts = await _download(bundle, [MANIFEST], files, "manifest")
    return unpack_manifest(await run_in_thread(read_small_file, parts, MANIFEST))


def _paths_to_download(
    bundle: BundleFiles, checkout: Checkout, chosen: Sequence[BundleEntry], builders: Sequence[RepositoryBuilder]
) -> list[str]:
    """Return the bundle's paths for the `chosen` working files, their LFS contents, and each repository's `.git`."""
    paths = [one.path for one in chosen if one.kind is FileKind.FILE]
    if checkout.has_lfs:
        paths += [path for path in map(_lfs_content_of, paths) if path in bundle.entries]
    for builder in builders:
        paths += [path for path in builder.paths if path in bundle.entries]
    return paths


async def _download(bundle: BundleFiles, paths: Sequence[str], files: CheckoutFiles, name: str) -> dict[str, FilePart]:
    """Download `paths` of the bundle to `name` in the scratch directory. Return where each path's content is."""
    distinct = list(dict.fromkeys(paths))
    files.refuse_unless_room(len(distinct), sum(bundle.entries[path].size for path in distinct))
    with _downloading():
        return await bundle.download(distinct, files.scratch / name)


@contextmanager
def _downloading() -> Iterator[None]:
    try:
        yield
    except ExecutionError as error:
        reason = f"the uploaded files could not be downloaded: {error.reason}"
        is_final = error.failure in {FailureClass.FAILURE, FailureClass.REFUSED}
        raise ExecutionError(error.failure, f"{reason}; {_AGAIN}" if is_final else reason) from None


def _chosen_entries(bundle: BundleFiles, checkout: Checkout, patterns: Sequence[str] | None) -> list[BundleEntry]:
    """Return the working files that a task gets. The only directories that a bundle lists are submodules."""
    chosen = [one for one in bundle.entries.values() if one.path.startswith(FILES)]
    # Called only for its check: it raises if the paths have too many or too deeply nested directories.
    directories_of(os.fsencode(one.path.removeprefix(FILES)) for one in chosen)
    submodules = {one.path for one in chosen if one.kind is FileKind.DIRECTORY}
    if submodules and not checkout.has_submodules:
        chosen = [one for one in chosen if not _is_below(one.path, submodules)]
    if patterns is None:
        return chosen
    passes = expression_of_list(patterns).fullmatch
    return [one for one in chosen if passes(one.path.removeprefix(FILES))]


def _is_below(path: str, directories: set[str]) -> bool:
    while path := path.rpartition("/")[0]:
        if path in directories:
            return True
    return False


def _builders(manifest: TreeManifest, checkout: Checkout) -> list[RepositoryBuilder]:
    main, *submodules = manifest.repositories
    if main.prefix or not all(one.prefix.endswith(b"/") for one in submodules):
        raise damaged_tree("a repository has an invalid directory")
    if len(submodules) > SUBMODULES_MAX:
        raise refusal(f"it has more than {SUBMODULES_MAX} submodules")
    count = len(manifest.repositories) if checkout.has_submodules else 1
    return [RepositoryBuilder(manifest, number, checkout) for number in range(count)]


def _add_files(files: CheckoutFiles, entries: Sequence[BundleEntry], parts: Mapping[str, FilePart]) -> None:
    for entry in entries:
        path = entry.path.removeprefix(FILES)
        files.add_parents(path)
        if entry.kind is FileKind.LINK:
            files.add_link(path, os.fsencode(entry.target))
        elif entry.kind is FileKind.DIRECTORY:
            files.add_directory(path)
        else:
            part = parts.get(LFS_CONTENTS + path, parts[entry.path])
            files.add_part(path, part, is_executable=bool(entry.mode & stat.S_IXUSR))


def _lfs_content_of(path: str) -> str:
    return LFS_CONTENTS + path.removeprefix(FILES)
