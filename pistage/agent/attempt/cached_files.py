"""The files that a step's `cache` key selects: lists, hashes and writes them in the step's file system.

A cached file has two paths, both without a leading slash:

    in the pipeline file    path in the step          path in the bundle (the stored cache)
    node_modules            workspace/node_modules    workspace/node_modules
    ~/.npm                  root/.npm                 ~/.npm

A bundle keeps the `~/`, so that its files are restored into the home directory wherever that is.

The files in a step's bind mounts, external volumes and read-only volumes may be credentials. A cache leaves them out,
unless its paths name them explicitly; see `StepMounts`.
"""

from __future__ import annotations

import asyncio
import hashlib
import posixpath
from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing
from typing import Final

from pistage.agent.attempt.cache_inputs import CacheInputs
from pistage.agent.attempt.foreign_mounts import StepMounts
from pistage.agent.attempt.warnings import abbreviate_names
from pistage.agent.files.chunking import block_lengths
from pistage.agent.runtimes.common.containers import WORKSPACE
from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.common.file_trees import ContentChunk, FileTree, display_path, fingerprint_of
from pistage.agent.runtimes.common.linked_paths import LinkedTree, named_by, way_to
from pistage.background import run_concurrently, run_in_thread
from pistage.core.paths.selection import Selection
from pistage.core.plans.artifacts_and_caches import Cache
from pistage.core.plans.plan import FailureClass, Step
from pistage.wire import Assign, pack_value
from pistage.wire.bundles import BundleEntry, FileKind

HOME_PREFIX: Final = "~/"
WORKSPACE_PATH: Final = WORKSPACE[1:]
WHOLE_WORKSPACE: Final = Selection([WORKSPACE_PATH])
_PATHS_DIGEST_CHARS: Final = 16
_NO_INPUTS: Final = CacheInputs()


class OtherPathsError(Exception):
    """A stored cache contains files outside the step's cache paths."""


class CachedFiles(LinkedTree):
    """The files that one step caches. Create the object with `of_step`.

    If a cached path leads through a symbolic link, the base class follows that link.
    """

    def __init__(
        self, step: Step, tree: FileTree, home: str, mounts: StepMounts, inputs: CacheInputs = _NO_INPUTS
    ) -> None:
        super().__init__(tree)
        assert step.cache is not None, "the step must have a cache"
        self._workdir = step.workdir
        self._home = home.strip("/")
        self._mounts = mounts
        self.inputs = inputs

        paths = step.cache.paths
        omitted_mounts = mounts.left_out(Selection(map(self._absolute, paths)).starts)
        self.selection = Selection(map(self._absolute, paths), omitted_mounts)
        self.is_all_in_workspace = all(map(WHOLE_WORKSPACE.takes, self.selection.starts))
        self.is_any_in_workspace = any(map(WHOLE_WORKSPACE.takes, self.selection.starts))
        self._home_selection = Selection(self._absolute(path) for path in paths if path.startswith(HOME_PREFIX))
        #: Distinguishes caches that have the same key but different paths.
        self.paths_digest = self._hash_paths(step.cache, omitted_mounts)

        # What a restore has done so far.
        self.is_partly_restored = False  # true while files are written, and afterwards if that has failed
        self.restored_entries: Sequence[BundleEntry] = ()
        self.restored_fingerprint = ""

    @classmethod
    async def of_step(
        cls, assign: Assign, step: Step, tree: FileTree, home: str, inputs: CacheInputs = _NO_INPUTS
    ) -> CachedFiles:
        """Create the object that reads and writes the files that `step` caches, within the file system `tree`.

        `home` is the value of the step's HOME variable, which is used to expand `~` in cache paths. If it is empty, the
        default home directory of `tree` is used.
        """
        assert step.cache is not None, "the step must have a cache"
        mounts = StepMounts(assign, step)
        await mounts.resolve(tree)
        if home:
            return cls(step, tree, posixpath.normpath(posixpath.join(step.workdir, home)), mounts, inputs)
        needs_home = any(path.startswith(HOME_PREFIX) for path in (*step.cache.paths, *step.cache.files))
        home = await tree.home() if needs_home else ""  # asking a container takes a process
        return cls(step, tree, home, mounts, inputs)

    async def list_entries(self) -> Sequence[BundleEntry]:
        """List the files, directories and links that currently exist under the paths that the step caches."""
        entries = (await self.find(self.selection)).entries
        if self.inputs.paths:
            entries = [entry for entry in entries if entry.path not in self.inputs.paths]
        if not self._targets:  # no symbolic link was followed, so `selection` has already left out the mounts
            return entries
        omitted = self._omitted_mounts()
        return await run_in_thread(list, (entry for entry in entries if not omitted.takes(self.real_path(entry.path))))

    async def write(self, entries: Sequence[BundleEntry], contents: AsyncIterator[ContentChunk]) -> None:
        """Write the files of a restored cache to disk.

        Raises OtherPathsError, before writing anything, if one of them is outside the paths that the step caches.
        """
        await run_concurrently(self.follow(named_by(self.selection)), run_in_thread(self._refuse_other_paths, entries))
        if self._mounts.targets:  # the paths at which the step has volumes or bind mounts
            await run_in_thread(self._refuse_to_replace_mounts, entries)
        self.is_partly_restored = True
        await super().write(entries, contents)
        self.is_partly_restored = False
        self.restored_entries = entries
        self.restored_fingerprint = await self._fingerprint_after_restore(entries)

    def path_in_bundle(self, path: str) -> str:
        """Convert a path in the step to the path in the bundle: `root/.npm` becomes `~/.npm`."""
        is_at_home = self._home and self._home_selection.takes(path)
        return HOME_PREFIX + path[len(self._home) + 1 :] if is_at_home else path

    def path_in_step(self, path: str) -> str:
        """Convert a path in the bundle to the path in the step: `~/.npm` becomes `root/.npm`."""
        return self._expand_home(path).strip("/") if path.startswith(HOME_PREFIX) else path

    def checked_path_in_step(self, path: str) -> str:
        """Return `path_in_step(path)`, or raise OtherPathsError if the step does not cache that path."""
        in_step = self.path_in_step(path)
        if not self.selection.takes(in_step):
            raise OtherPathsError
        return in_step

    async def hash_key_files(self, cache: Cache) -> str:
        """Hash the names and contents of the files in `cache.files`, such as lock files. Return "" without that key."""
        if not (patterns := cache.files):
            return ""
        found = await self.find(Selection(map(self._absolute, patterns)))
        files = [entry for entry in found.entries if entry.kind is FileKind.FILE]
        if cache.needs_exact_hit and not files:  # the hash would never change, so every hit would count as exact
            problem = f"before the step starts, cache.files matches no file: {abbreviate_names(patterns)}"
            raise ExecutionError(FailureClass.FAILURE, problem)
        names = [[_bytes(self.path_in_bundle(file.path)), file.size] for file in files]
        digest = hashlib.sha256(pack_value(names))
        async with aclosing(self.read(files, list(block_lengths(file.size for file in files)))) as contents:
            async for piece in contents:
                await asyncio.to_thread(digest.update, piece)
        return digest.hexdigest()

    def _hash_paths(self, cache: Cache, omitted_mounts: Sequence[str]) -> str:
        """Hash the cached paths (with `~/` unexpanded), the omitted mounts, and whether hits must be exact."""
        paths = (path if path.startswith(HOME_PREFIX) else self._absolute(path) for path in cache.paths)
        identity = sorted({posixpath.normpath(path) for path in paths})
        identity += [f"!{pattern}" for pattern in omitted_mounts]
        # An exact-only cache must not match an ordinary one, which may contain leftovers of a partial hit.
        if cache.needs_exact_hit:
            identity.append("\0exact")
        # Any other cache in the workspace may contain the files of a checkout.
        if cache.keeps_inputs and self.is_any_in_workspace:
            identity.append("\0without inputs")
        return hashlib.sha256(pack_value([_bytes(path) for path in identity])).hexdigest()[:_PATHS_DIGEST_CHARS]

    def _absolute(self, path: str) -> str:
        if path.startswith(HOME_PREFIX):
            return self._expand_home(path)
        return posixpath.join(self._workdir, path).strip("/")

    def _expand_home(self, path: str) -> str:
        """Expand a path that starts with `~/`. For example, `~/.npm` becomes `root/.npm`."""
        return self._home + "/" + path.removeprefix(HOME_PREFIX)

    def _omitted_mounts(self) -> Selection:
        """Return the mounts that are no part of the cache, given the symbolic links that were last followed."""
        return Selection(self._mounts.left_out([self.real_path(start) for start in self.selection.starts]))

    async def _fingerprint_after_restore(self, entries: Sequence[BundleEntry]) -> str:
        """Return the fingerprint of the restored `entries`. They lack change times, so the files are listed again.

        Files that existed before the restore are left out, so that they later count as changes and get saved. The
        exception is a file system with `keeps_files`, such as the host's. Other programs share its files, so the
        fingerprint covers all files under the cached paths.
        """
        paths = {entry.path for entry in entries}
        listed = [entry for entry in await self.list_entries() if self.keeps_files or entry.path in paths]
        # A sandbox has no mount points until the step starts, so a search misses the files in its volumes.
        listed += await self.look_at(sorted(paths - {entry.path for entry in listed}))
        return await run_in_thread(fingerprint_of, listed)

    def _refuse_other_paths(self, entries: Sequence[BundleEntry]) -> None:
        if not all(self.selection.takes(entry.path) for entry in entries):
            raise OtherPathsError

    def _refuse_to_replace_mounts(self, entries: Sequence[BundleEntry]) -> None:
        """Raise ExecutionError if a cache that was saved without a mount would overwrite or delete its files."""
        omitted = self._omitted_mounts()
        mounts_and_parents = {part for target in self._mounts.targets for part in way_to(target)}
        for entry in self._with_real_paths(entries):
            hides_mount = entry.path in mounts_and_parents and entry.kind is not FileKind.DIRECTORY
            if hides_mount or omitted.takes(entry.path):
                raise ExecutionError(FailureClass.FAILURE, f"/{display_path(entry.path)} would replace a mount")


def _bytes(path: str) -> bytes:
    return path.encode("utf-8", "surrogateescape")
