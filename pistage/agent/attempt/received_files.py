"""Restores the artifacts and checkpoints that an attempt starts with, with their times, modes and links.

An artifact's "source" is its task and name, such as `build.dist`. A checkpoint is an artifact that an earlier attempt
of this task stored. An artifact is "open" if it is made writable by all users, which is needed when steps run as
different users.

An artifact is "foreign" if it comes from a matrix job with other matrix values than this job's. For example, the job
`os: windows` may need `build.dist`, which only the jobs `os: linux` and `os: macos` have stored. It then gets only the
files that are in both of those artifacts.
"""

from __future__ import annotations

import posixpath
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from typing import Final

from pistage.agent.attempt.mounted_trees import MountedTrees, artifact_bundles
from pistage.agent.attempt.warnings import AttemptWarnings, abbreviate_names
from pistage.agent.files.artifact_times import ArtifactLookalikes
from pistage.agent.files.common_files import common_paths
from pistage.agent.files.file_modes import OPEN_DIRECTORY_MODE
from pistage.agent.files.job_links import add_job_links
from pistage.agent.files.outer_links import restore_links
from pistage.agent.files.transfers import FileTransfers
from pistage.agent.files.unpacked_trees import UnpackedTree
from pistage.agent.journal.entries import JournalEntry
from pistage.agent.runtimes.common.contract import ExecutionError, Executor
from pistage.agent.runtimes.common.file_trees import FileTree, display_path
from pistage.agent.runtimes.common.step_users import StepUsers, users_of
from pistage.core.plans.plan import FailureClass, Step, When
from pistage.value import Frozen, replace
from pistage.wire import StoredFiles
from pistage.wire.bundles import BundleEntry, FileKind
from pistage.wire.job_files import find_conflict

_OPENED: Final = "artifacts-opened"  # journal key: whether the restored artifacts are writable by all users


def has_opened_artifacts(entry: JournalEntry) -> bool:
    """Return whether the agent has made an attempt's artifacts writable by all users."""
    return bool(entry.read(_OPENED))


class ReceivedFiles:
    """Writes or mounts the files of one attempt's assignment into its workspace."""

    def __init__(
        self, entry: JournalEntry, executor: Executor, transfers: FileTransfers, warnings: AttemptWarnings
    ) -> None:
        self._entry = entry
        self._assign = entry.assign
        self._executor = executor
        self._transfers = transfers
        self._warnings = warnings

    async def restore(self, *, is_on_host: bool, mounted: MountedTrees | None) -> None:
        """Restore all files, in the order of the assignment. Raises ExecutionError on failure."""
        if not self._assign.files:
            return
        await self._transfers.prefetch(artifact_bundles(self._assign.files))
        read_index = partial(self._transfers.read_index, is_kept=True)
        if conflict := await find_conflict(self._assign.files, read_index, self._transfers.requests.get):
            raise ExecutionError(FailureClass.REFUSED, conflict)
        tree = await self._executor.workspace()
        writer = _ArtifactWriter(self._executor, self._transfers, tree, await self._choose_attributes())
        foreign_sources: set[str] = set()  # all foreign artifacts of a source are restored with the first of them
        for files in self._assign.files:
            with _restoring(files):
                if not files.is_foreign:
                    is_mounted = mounted is not None and await writer.mount(mounted, files)
                    if not is_mounted:
                        await writer.copy(files)
                elif files.source not in foreign_sources:
                    foreign_sources.add(files.source)
                    await self._copy_common_files(writer, files)
        await self._create_links(tree, writer.outer_links, is_on_host=is_on_host)

    async def _create_links(self, tree: FileTree, links: dict[str, BundleEntry], *, is_on_host: bool) -> None:
        # These links give the directory of a matrix job the name that it had up to 0.5.0, such as `.NET8 -> %2ENET8`.
        await add_job_links(links, self._assign.files, tree)
        skipped_links = await restore_links(tree, links.values(), is_on_host=is_on_host)
        for reason, paths in skipped_links.items():
            names = abbreviate_names([display_path(path) for path in paths])
            self._warnings.add(f"links that {reason} were not restored: {names}")

    async def _choose_attributes(self) -> _FileAttributes:
        """Choose the artifacts' modification times and permissions.

        "Lookalikes" are files with the same name and size, such as `a/VERSION` and `b/VERSION`. BuildKit confuses them
        if their times are equal too, so lookalikes with different contents get different time offsets.
        """
        lookalikes = ArtifactLookalikes(self._transfers)
        for files in self._assign.files:
            if not _is_checkpoint(files):
                with _restoring(files):
                    await lookalikes.add(files.bundle, _directory_of(files))
        for files in self._assign.files:
            with _restoring(files):
                await lookalikes.compare(files.bundle, _directory_of(files))
        is_open = await users_of(self._assign.task, self._fetch_user) is StepUsers.OTHERS
        if is_open:
            self._entry.write(_OPENED, True)
        # Artifacts get the current time, like a checkout. Otherwise an artifact of a reused task could seem older than
        # a cached build that was made from other contents.
        return _FileAttributes(mtime_ns=time.time_ns(), offsets_ns=await lookalikes.time_offsets(), is_open=is_open)

    async def _fetch_user(self, step: Step) -> str:
        """Return the user that a step runs as, or "0" (root) if that is unknown. This may pull the step's image.

        The steps' users decide whether the artifacts are made writable by all. A step may publish the files with those
        modes, so it is worth a pull to know the user. The image of a step that only runs after a failure is not pulled.
        """
        user = await self._executor.known_user(step)
        if user is None and step.when is not When.FAILURE:
            with suppress(ExecutionError):  # a failed pull is reported when the step starts
                await self._executor.files_of(step)  # called only to pull the image
                user = await self._executor.known_user(step)
        return user or "0"

    async def _copy_common_files(self, writer: _ArtifactWriter, first: StoredFiles) -> None:
        """Write the files that are in every foreign artifact of `first.source`, and warn if others are left out.

        The files are copied from `first`. `find_conflict` has checked that they are equal in all of the artifacts.
        """
        bundles = {files.bundle for files in self._assign.files if files.is_foreign and files.source == first.source}
        listings = []  # the entries of each artifact, with the paths that they would have in the workspace
        for bundle in bundles:
            _root, bundle_entries = await self._transfers.read_placed(bundle, is_kept=True)
            listings.append(bundle_entries)
        if paths := common_paths(listings):
            await writer.copy(first, only=paths)
        entries = (entry for listing in listings for entry in listing)
        if any(entry.path not in paths and entry.kind is not FileKind.DIRECTORY for entry in entries):
            self._warnings.add(
                f"files are missing: no job of {first.source} has this job's matrix values, "
                "so it gets only the files that all of them have stored"
            )


class _FileAttributes(Frozen):
    """The modification times and permissions that all restored artifacts of an attempt get. See `FileTransfers.put`."""

    mtime_ns: int
    offsets_ns: Mapping[str, int]
    is_open: bool


class _ArtifactWriter:
    """Puts artifacts into the workspace one after another, so that a later one replaces the files of an earlier one.

    Symbolic links that point outside their artifact are not created, but collected in `outer_links` by workspace path,
    for the caller to create last. The argument `is_kept` of `FileTransfers` caches downloads on the agent's disk.
    """

    def __init__(
        self, executor: Executor, transfers: FileTransfers, tree: FileTree, attributes: _FileAttributes
    ) -> None:
        self._executor = executor
        self._transfers = transfers
        self._tree = tree
        self._attributes = attributes
        self.outer_links: dict[str, BundleEntry] = {}

    async def copy(self, files: StoredFiles, only: set[str] | None = None) -> None:
        """Write an artifact, or `only` some of its paths. A checkpoint keeps its times."""
        await self._transfers.put(
            files.bundle,
            self._tree,
            directory=_directory_of(files),
            is_kept=not _is_checkpoint(files),
            only=only,
            mtime_ns=None if _is_checkpoint(files) else self._attributes.mtime_ns,
            offsets_ns=self._attributes.offsets_ns,
            is_open=self._attributes.is_open,
            opens_parents=self._attributes.is_open,
            outer_links=self.outer_links,
        )

    async def mount(self, mounted: MountedTrees, files: StoredFiles) -> bool:
        """Mount an artifact, with the same effect as `copy`. Return False if it must be copied instead."""
        if _is_checkpoint(files) or not mounted.wants_artifact(files.bundle):
            return False
        attributes = self._attributes
        tree = await self._executor.workspace()
        unpack_key = (_directory_of(files), attributes.is_open)  # all that affects `_unpack`, besides the bundle
        unpack = partial(self._unpack, files)
        provided = await mounted.provide(
            files.bundle, unpack_key, unpack, tree, mtime_ns=attributes.mtime_ns, offsets_ns=attributes.offsets_ns
        )
        if provided is None:
            return False
        unpacked, _moves = provided
        await self._merge_outer_links(files, unpacked)
        return True

    async def _unpack(self, files: StoredFiles, target: UnpackedTree) -> None:
        is_open = self._attributes.is_open
        if is_open:
            target.implied_mode = OPEN_DIRECTORY_MODE
        directory = _directory_of(files)
        await self._transfers.put(
            files.bundle, target, directory=directory, is_kept=True, is_open=is_open, outer_links=target.outer_links
        )

    async def _merge_outer_links(self, files: StoredFiles, unpacked: UnpackedTree) -> None:
        """Drop the earlier links that a mounted artifact replaces, and add its own."""
        root = await self._transfers.read_root(files.bundle, is_kept=True)
        # Implied directories replace nothing: an artifact with the file `a/b` but no entry for `a` leaves a link `a`.
        for replaced in await unpacked.look_at(sorted(self.outer_links.keys() - unpacked.implied)):
            del self.outer_links[replaced.path]
        for path, link in unpacked.outer_links.items():
            self.outer_links[path] = link if root.keeps_times else replace(link, mtime_ns=self._attributes.mtime_ns)


def _is_checkpoint(files: StoredFiles) -> bool:
    """Return whether an earlier attempt of this task stored the files.

    An artifact of another task always has a `directory` or a `source`, and a checkpoint has neither.
    """
    return not (files.directory or files.source)


def _directory_of(files: StoredFiles) -> str | None:
    """Return the workspace directory for an artifact: "" for the workspace itself, or None if it keeps its paths."""
    if not files.directory:
        return None
    directory = posixpath.normpath(files.directory)
    return "" if directory == "." else directory


@contextmanager
def _restoring(files: StoredFiles) -> Iterator[None]:
    """Name an artifact in the errors that occur while it is restored."""
    try:
        yield
    except ExecutionError as error:
        what = f"the files of {files.source or 'an earlier attempt'}"
        what = f"the files for {files.directory}" if files.directory else what
        raise ExecutionError(error.failure, f"{what} could not be restored: {error.reason}") from None
