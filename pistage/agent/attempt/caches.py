"""Step caches: restored before a step, and stored afterwards if the step changed them.

Cache errors become warnings and never fail a step.

A cache is looked up by its `key` and a `files_hash`, which covers its paths and the contents of its `files`. A hit is
exact if both match, and partial if the `files` differ. After an exact hit, a fingerprint of the restored files shows
whether the step has changed them.

A stored cache is a "bundle": a set of files that the masters keep under one name. The "journal" is the agent's record
of the attempt, which survives a restart of the agent.

A cache is restored in one of two ways:

- It is copied. `FileTransfers.put` downloads a bundle, translates each path with its argument `placed`, and passes the
  files to `_Places.write`. With `is_kept`, a transfer also keeps its data on the agent's disk.
- It is mounted, if it is in the workspace and the agent has used it before. The agent unpacks the bundle once, into a
  "tree" in the lower layer of the workspace's overlay. Mounting moves the tree's directories into the workspace.

`StepMounts` is about other mounts: the step's volumes and bind mounts. Their files may be credentials, so a cache
leaves them out unless its paths name them explicitly.

A cache may contain old test and coverage "reports". They are recorded, so that they do not count as this attempt's.

Paths in the step's file system are written without the leading slash, as in `workspace/node_modules`.
"""

from __future__ import annotations

import asyncio
import hashlib
import posixpath
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import aclosing, suppress
from functools import partial
from typing import Any, Final

from pistage.agent.attempt.changing_files import store_when_stable
from pistage.agent.attempt.foreign_mounts import StepMounts
from pistage.agent.attempt.mounted_trees import MountedTrees
from pistage.agent.attempt.warnings import AttemptWarnings, abbreviate_names
from pistage.agent.files.chunking import block_lengths
from pistage.agent.files.transfers import FileTransfers, StoredBundle
from pistage.agent.files.unpacked_trees import UnpackedTree
from pistage.agent.journal.entries import JournalEntry
from pistage.agent.runtimes.common.containers import WORKSPACE
from pistage.agent.runtimes.common.contract import ExecutionError, Executor
from pistage.agent.runtimes.common.file_trees import ContentChunk, FileTree, display_path, fingerprint_of
from pistage.agent.runtimes.common.linked_paths import LinkedTree, named_by, way_to
from pistage.background import run_concurrently, run_in_thread
from pistage.core.attempt_events import Accepted, AttemptEvent, CacheStored
from pistage.core.paths.selection import Selection
from pistage.core.plans.artifacts_and_caches import Cache
from pistage.core.plans.plan import FailureClass, Step
from pistage.core.values.sizes import size_text
from pistage.value import Frozen, replace
from pistage.wire import Assign, now_ms, pack_value
from pistage.wire.bundles import BundleEntry, FileKind
from pistage.wire.stored_files import CacheRequest, FoundCache, UploadRequest

_BEFORE_KEY: Final = "cache:"  # journal key prefix: the state of a step's cache before the step ran
_REPORTS_KEY: Final = "cached-reports:"  # journal key prefix: the reports that a step's cache has restored
_HOME: Final = "~"
_PATHS_DIGEST_CHARS: Final = 16
_WORKSPACE_PATH: Final = WORKSPACE[1:]
_WHOLE_WORKSPACE: Final = Selection([_WORKSPACE_PATH])


class _Before(Frozen, kw_only=False):
    """Records what was restored from a step's cache, to decide after the step whether to save it again.

    `files_hash` joins the digest of the cache's paths and the hash of the files listed in its `files` key. `stored` is
    the restored cache entry, or None on a cache miss.
    """

    files_hash: str
    stored: StoredBundle | None = None
    is_exact: bool = False
    seen: str = ""  # the fingerprint of the restored files, as seen before the step


def cache_variables(entry: JournalEntry, step: Step) -> dict[str, str]:
    """Return $PISTAGE_CACHE_HIT for a step with a cache."""
    before = _before_in(entry, step)
    if step.cache is None:
        return {}
    is_hit = before is not None and before.is_exact
    return {"PISTAGE_CACHE_HIT": "true" if is_hit else "false"}


def restored_among(entry: JournalEntry, reports: Sequence[BundleEntry]) -> set[str]:
    """Return the paths of the `reports` that a cache has restored, and that no step has written since."""
    restored = {stamp for _, stamps in entry.notes(_REPORTS_KEY) for stamp in stamps}
    return {one.path for one in reports if _stamp_of(one) in restored}


class StepCaches:
    """Restores and stores the caches of one attempt's steps. `report` sends an event to the masters."""

    def __init__(
        self,
        entry: JournalEntry,
        executor: Executor,
        transfers: FileTransfers,
        remarks: AttemptWarnings,
        *,
        report: Callable[[AttemptEvent], Awaitable[None]],
        mounted: MountedTrees | None = None,
    ) -> None:
        self._mounted = mounted or MountedTrees(entry, executor, transfers, trees=None)  # never mounts
        self._entry = entry
        # The fields that identify the attempt in each request and event.
        self._about: dict[str, Any] = {"attempt_id": entry.attempt_id, "fence": entry.assign.fence}
        self._executor = executor
        self._transfers = transfers
        self._warnings = remarks
        self._report = report

    async def put_back(self, step: Step, home: str = "") -> None:
        """Restore the step's cache. Call this before the step starts."""
        if step.cache is None or self._entry.read(_BEFORE_KEY + step.id) is not None:
            return  # there is no cache, or the journal shows that it was already looked up
        # An error leaves these two as far as they have got. Once `before` is set, the cache can still be stored after
        # the step, even if the restore fails.
        before: _Before | None = None
        places: _Places | None = None
        try:
            places = await _Places.of(self._entry.assign, step, await self._executor.files_of(step), home)
            files_hash = f"{places.digest}:{await places.hash_of(step.cache)}"
            before = _Before(files_hash)  # a miss, until the cache is restored
            found = await self._find(step.cache, before.files_hash, places)
            if found is not None and (found.is_exact or not step.cache.is_exact_only):
                with suppress(_OtherPathsError):  # a cache of other paths counts as a miss
                    bundle = await self._restore(step, found.bundle, places)
                    if places.is_in_workspace:
                        self._mounted.note_cache(step.cache.key, bundle)  # so that it is mounted the next time
                    restored_fingerprint = places.written
                    before = replace(before, stored=bundle, is_exact=found.is_exact, seen=restored_fingerprint)
                    await self._record_restored_reports(step, places.restored)
        except ExecutionError as error:
            self._warnings.add(f"the cache {step.cache.key} was not restored: {error.reason}")
            if places is not None and places.is_writing:
                # The restore may have left a truncated file, which must not reach other runs. Skipping `_record_before`
                # makes sure that `store` does not save this cache.
                return
        if before is not None:  # recorded last, so that an interrupted restore is repeated
            self._record_before(step, before)

    async def _find(self, cache: Cache, files_hash: str, places: _Places) -> FoundCache | None:
        """Find the cache to restore. Prefer a cache that this attempt has saved, since it was made from this commit."""
        for saved in reversed(self._saved()):
            if (saved.key, saved.files_hash) == (cache.key, files_hash):
                return FoundCache(bundle=saved.bundle, is_exact=True)
        # `skips_concurrent` excludes the caches that other runs have saved since this attempt was assigned. They may be
        # newer than the checkout, so that a tool would take an outdated build in the workspace for up to date.
        wanted = CacheRequest(
            **self._about, key=cache.key, files_hash=files_hash, skips_concurrent=places.reaches_workspace
        )
        return await self._transfers.cache(wanted)

    def _saved(self) -> list[CacheStored]:
        return [event for event in self._entry.events if isinstance(event, CacheStored)]

    async def _restore(self, step: Step, bundle: str, places: _Places) -> StoredBundle:
        """Mount or copy a cache, and set `places.written` to the fingerprint of its files.

        Unless this attempt has saved the cache, its files become older than the attempt.
        """
        if any(saved.bundle == bundle for saved in self._saved()):
            return await self._transfers.put(bundle, places, placed=places.located, is_kept=True)
        # Restored files are dated before the second in which the attempt was accepted. That makes them older than the
        # checkout and the artifacts, which arrive later.
        accepted_s = next(event.at for event in self._entry.events if isinstance(event, Accepted)) // 1000
        if (mounted := await self._mount(step, bundle, places, accepted_s)) is not None:
            return mounted
        return await self._transfers.put(bundle, places, placed=places.located, is_kept=True, before_s=accepted_s)

    async def _mount(self, step: Step, bundle: str, places: _Places, accepted_s: int) -> StoredBundle | None:
        """Try to mount a cache, with the same effect on `places` as writing it. Return None if it must be copied.

        `MountedTrees.provide` calls `unpack` to fill an unpacked copy of the cache, and `before_move` before it moves
        that copy's files into the workspace.
        """

        async def unpack(tree: UnpackedTree) -> None:
            await self._transfers.put(bundle, tree, placed=places.checked_location, is_kept=True, before_s=accepted_s)
            tree.cache_fingerprint = await tree.fingerprint(_WHOLE_WORKSPACE)

        async def before_move(tree: UnpackedTree) -> None:
            places.is_writing = True
            if (reports := self._report_paths()) is not None:
                await self._record_restored_reports(step, (await tree.find(reports)).entries)

        if not (places.is_in_workspace and self._mounted.wants_cache(bundle)):
            return None
        files = await self._executor.files_of(step)
        # Where the files of a bundle go depends on the cached paths and on the home directory.
        tree_key = (places.digest, places.located(f"{_HOME}/"))
        provided = await self._mounted.provide(
            bundle, tree_key, unpack, files, top=_WORKSPACE_PATH, before_s=accepted_s, before_move=before_move
        )
        if provided is None:
            return None
        tree, moves = provided
        root = await self._transfers.read_root(bundle, is_kept=True)
        places.written = tree.cache_fingerprint
        renamed = await files.look_at([tree.prefix + path for path in moves.renamed])
        # Renaming a file gives it a new change time (ctime), whereas renaming its directory does not. The fingerprint
        # covers change times, so it must be computed again if any single file was renamed.
        changed = {one.path: one for one in renamed if one.kind is FileKind.FILE}
        if changed:
            entries = (await tree.find(_WHOLE_WORKSPACE)).entries
            places.written = await run_in_thread(fingerprint_of, (changed.get(one.path, one) for one in entries))
        places.is_writing = False
        return StoredBundle(bundle, root.files, root.size)

    def note_of(self, step: Step) -> str:
        """Return a user-facing note on the cache hit or miss, or "" if the step has no cache."""
        before = _before_in(self._entry, step)
        if step.cache is None or before is None:
            return ""
        if before.stored is None:
            return f"cache {step.cache.key}: miss"
        files = before.stored.files
        how = "hit" if before.is_exact else "partial hit: its `files` differ"
        noun = "file" if files == 1 else "files"
        return f"cache {step.cache.key}: {how}, {files:,} {noun}, {size_text(before.stored.size)}"

    async def store(self, step: Step, home: str = "") -> None:
        """Store the step's cache if the step changed it. Call this after the step has succeeded."""
        before = _before_in(self._entry, step)
        if step.cache is None or before is None:
            return
        try:
            places = await _Places.of(self._entry.assign, step, await self._executor.files_of(step), home)
            if before.is_exact and await places.fingerprint(places.selection) == before.seen:
                return
            store = partial(self._store, step.cache, places, before)
            # `settle` decides what to store for a file that keeps changing during the upload. None omits the file.
            changing = await store_when_stable(places.all, store, settle=lambda *_: None)
            if changing:
                self._warnings.add(
                    f"the cache {step.cache.key} omits files that keep changing: {abbreviate_names(changing)}"
                )
        except ExecutionError as error:
            self._warnings.add(f"the cache {step.cache.key} was not stored: {error.reason}")

    async def _store(self, cache: Cache, places: _Places, before: _Before, entries: Sequence[BundleEntry]) -> None:
        files = [entry for entry in entries if entry.kind is not FileKind.DIRECTORY]
        if not files:
            self._warnings.add(
                f"the cache {cache.key} was not stored: there is no file at {abbreviate_names(cache.paths)}"
            )
            return
        # `store` has already compared fingerprints. But if a cached path leads through a symbolic link, only the
        # listing in `entries` shows that its files are unchanged.
        if before.is_exact and await run_in_thread(fingerprint_of, entries) == before.seen:
            return
        size = sum(entry.size for entry in files)
        announcement = UploadRequest(**self._about, size=size, files=len(files))
        # `is_cut_by_path` splits the data into blocks by the files' paths, so that later versions upload less.
        stored = await self._transfers.send(
            places, entries, named=places.named, is_kept=True, is_cut_by_path=True, announcement=announcement
        )
        if before.is_exact and stored == before.stored:  # only change times differ, as after a hard link
            return
        # Let the next attempt mount the new cache. If it has changed despite an exact hit, it probably changes in every
        # run, and is not worth unpacking.
        if places.is_in_workspace and not before.is_exact:
            self._mounted.note_cache(cache.key, stored)
        await self._report(
            CacheStored(
                **self._about,
                at=now_ms(),
                key=cache.key,
                files_hash=before.files_hash,
                bundle=stored.name,
                files=stored.files,
                size=stored.size,
            )
        )

    async def _record_restored_reports(self, step: Step, restored: Sequence[BundleEntry]) -> None:
        """Journal which of the task's report files came from the cache, for `restored_among`."""
        if (wanted := self._report_paths()) is None:
            return
        stamps = await run_in_thread(lambda: [_stamp_of(one) for one in restored if wanted.takes(one.path)])
        if stamps:
            self._entry.write(_REPORTS_KEY + step.id, stamps)

    def _report_paths(self) -> Selection | None:
        if (asked := self._entry.assign.task.reports) is None:
            return None
        return Selection(posixpath.normpath(f"{WORKSPACE}/{one}")[1:] for one in (*asked.junit, *asked.coverage))

    def _record_before(self, step: Step, before: _Before) -> None:
        """Journal `before` as a flat list, which `_before_in` reads. A miss has an empty bundle and fingerprint."""
        stored = before.stored or StoredBundle("", 0, 0)
        fields = [before.files_hash, stored.name, stored.files, stored.size, before.is_exact, before.seen]
        self._entry.write(_BEFORE_KEY + step.id, fields)


def _before_in(entry: JournalEntry, step: Step) -> _Before | None:
    """Return what `_record_before` has journaled for a step, or None if it has not been called."""
    if (fields := entry.read(_BEFORE_KEY + step.id)) is None:
        return None
    files_hash, bundle, file_count, size, is_exact, seen = fields
    stored = StoredBundle(bundle, file_count, size) if seen else None  # a miss has no fingerprint
    return _Before(files_hash, stored, is_exact, seen)


def _stamp_of(file: BundleEntry) -> str:
    """Identify one version of a file by its size, modification time and base name."""
    return f"{file.size} {file.mtime_ns} {posixpath.basename(file.path)!a}"


class _OtherPathsError(Exception):
    """A stored cache contains files outside the step's cache paths."""


class _Places(LinkedTree):
    """Reads and writes the files that a step caches, as selected by the paths in its `cache` key.

    Paths under `~/` are stored with that prefix, so they are restored into the home directory wherever it is. `named`
    turns the local path `root/.npm` into the stored path `~/.npm`, and `located` does the reverse.

    The base class follows the symbolic links in the paths that `cache` names explicitly. `follow` and `find` resolve
    them, and record where each one leads in `_targets`.
    """

    def __init__(self, step: Step, tree: FileTree, home: str, mounts: StepMounts) -> None:
        super().__init__(tree)
        assert step.cache is not None, "the step must have a cache"
        #: The fingerprint of the files that `write` has restored.
        self.written = ""
        self.restored: Sequence[BundleEntry] = ()  # the files that `write` has restored
        self.is_writing = False  # stays true if `write` or a mount fails
        self._workdir = step.workdir
        self._home = home.strip("/")
        paths = step.cache.paths
        self._mounts = mounts
        left_out = self._mounts.left_out(Selection(map(self._absolute, paths)).starts)
        self.selection = Selection(map(self._absolute, paths), left_out)
        # Whether all of the cached paths are in the workspace, and whether any of them is.
        self.is_in_workspace = all(map(_WHOLE_WORKSPACE.takes, self.selection.starts))
        self.reaches_workspace = any(map(_WHOLE_WORKSPACE.takes, self.selection.starts))
        self._at_home = Selection(self._absolute(path) for path in paths if path.startswith(f"{_HOME}/"))
        #: Distinguishes caches that have the same key but different paths.
        self.digest = self._paths_digest(step.cache, left_out)

    @classmethod
    async def of(cls, assign: Assign, step: Step, tree: FileTree, home: str) -> _Places:
        """Create the object that reads and writes the files that `step` caches, within the file system `tree`.

        `home` is the value of the step's HOME variable, which is used to expand `~` in cache paths. If it is empty, the
        default home directory of `tree` is used.
        """
        assert step.cache is not None, "the step must have a cache"
        mounts = StepMounts(assign, step)
        await mounts.resolve(tree)
        if home:
            return cls(step, tree, posixpath.normpath(posixpath.join(step.workdir, home)), mounts)
        is_needed = any(path.startswith(f"{_HOME}/") for path in (*step.cache.paths, *step.cache.files))
        return cls(step, tree, await tree.home() if is_needed else "", mounts)  # asking a container takes a process

    def _paths_digest(self, cache: Cache, left_out_mounts: Sequence[str]) -> str:
        """Hash the cached paths (with `~/` unexpanded), the omitted mounts, and whether hits must be exact."""
        paths = (path if path.startswith(f"{_HOME}/") else self._absolute(path) for path in cache.paths)
        identity = sorted({posixpath.normpath(path) for path in paths})
        identity += [f"!{pattern}" for pattern in left_out_mounts]
        # An exact-only cache must not match an ordinary one, which may contain leftovers of a partial hit.
        if cache.is_exact_only:
            identity.append("\0exact")
        return hashlib.sha256(pack_value([_bytes(path) for path in identity])).hexdigest()[:_PATHS_DIGEST_CHARS]

    def _absolute(self, path: str) -> str:
        if path.startswith(f"{_HOME}/"):
            return self._in_home(path)
        return posixpath.join(self._workdir, path).strip("/")

    def _in_home(self, path: str) -> str:
        """Expand a path that starts with `~/`. For example, `~/.npm` becomes `root/.npm`."""
        return self._home + "/" + path.removeprefix(f"{_HOME}/")

    async def all(self) -> Sequence[BundleEntry]:
        """List the files, directories and links that currently exist under the paths that the step caches."""
        entries = (await self.find(self.selection)).entries
        if not self._targets:  # no symbolic link was followed, so `selection` has already left out the mounts
            return entries
        left_out = self._left_out()
        return await run_in_thread(list, (entry for entry in entries if not left_out.takes(self.real_path(entry.path))))

    def _left_out(self) -> Selection:
        """Return the mounts that are no part of the cache, given the symbolic links that were last followed."""
        return Selection(self._mounts.left_out([self.real_path(start) for start in self.selection.starts]))

    async def write(self, entries: Sequence[BundleEntry], contents: AsyncIterator[ContentChunk]) -> None:
        """Write the files of a restored cache to disk.

        Raises _OtherPathsError, before writing anything, if one of them is outside the paths that the step caches.
        """
        await run_concurrently(self.follow(named_by(self.selection)), run_in_thread(self._refuse_other_paths, entries))
        if self._mounts.targets:  # the paths at which the step has volumes or bind mounts
            await run_in_thread(self._refuse_to_replace_mounts, entries)
        self.is_writing = True
        await super().write(entries, contents)
        self.is_writing = False
        self.restored = entries
        self.written = await self._fingerprint_after_restore(entries)

    async def _fingerprint_after_restore(self, entries: Sequence[BundleEntry]) -> str:
        """Return the fingerprint of the restored `entries`. They lack change times, so the files are listed again.

        Files that existed before the restore are left out, so that they later count as changes and get saved. The
        exception is a file system with `keeps_files`, such as the host's. Other programs share its files, so the
        fingerprint covers all files under the cached paths.
        """
        paths = {entry.path for entry in entries}
        listed = [entry for entry in await self.all() if self.keeps_files or entry.path in paths]
        # A sandbox has no mount points until the step starts, so a search misses the files in its volumes.
        listed += await self.look_at(sorted(paths - {entry.path for entry in listed}))
        return await run_in_thread(fingerprint_of, listed)

    def _refuse_other_paths(self, entries: Sequence[BundleEntry]) -> None:
        if not all(self.selection.takes(entry.path) for entry in entries):
            raise _OtherPathsError

    def _refuse_to_replace_mounts(self, entries: Sequence[BundleEntry]) -> None:
        """Raise ExecutionError if a cache that was saved without a mount would overwrite or delete its files."""
        left_out = self._left_out()
        mounts_and_parents = {part for target in self._mounts.targets for part in way_to(target)}
        for entry in self._with_real_paths(entries):
            hides_mount = entry.path in mounts_and_parents and entry.kind is not FileKind.DIRECTORY
            if hides_mount or left_out.takes(entry.path):
                raise ExecutionError(FailureClass.FAILURE, f"/{display_path(entry.path)} would replace a mount")

    def named(self, path: str) -> str:
        """Return the path under which a local file is stored in a step's cache.

        For a file in the home directory, the stored path starts with `~/`.
        """
        is_at_home = self._home and self._at_home.takes(path)
        return f"{_HOME}/{path[len(self._home) + 1 :]}" if is_at_home else path

    def located(self, path: str) -> str:
        """Return where to restore a cached file, by replacing a leading `~/` in its stored path with the step's home
        directory.
        """
        return self._in_home(path).strip("/") if path.startswith(f"{_HOME}/") else path

    def checked_location(self, path: str) -> str:
        """Return `located`, or raise _OtherPathsError if the step does not cache that path."""
        located = self.located(path)
        if not self.selection.takes(located):
            raise _OtherPathsError
        return located

    async def hash_of(self, cache: Cache) -> str:
        """Hash the names and contents of the cache's `files`. Return "" if it has no such key."""
        if not (patterns := cache.files):
            return ""
        found = await self.find(Selection(map(self._absolute, patterns)))
        files = [entry for entry in found.entries if entry.kind is FileKind.FILE]
        if cache.is_exact_only and not files:  # the hash would never change, so every hit would count as exact
            raise ExecutionError(FailureClass.FAILURE, f"cache.files matches no file: {abbreviate_names(patterns)}")
        names = [[_bytes(self.named(file.path)), file.size] for file in files]
        digest = hashlib.sha256(pack_value(names))
        async with aclosing(self.read(files, list(block_lengths(file.size for file in files)))) as contents:
            async for piece in contents:
                await asyncio.to_thread(digest.update, piece)
        return digest.hexdigest()


def _bytes(path: str) -> bytes:
    return path.encode("utf-8", "surrogateescape")
