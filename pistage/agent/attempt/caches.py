"""Restores a step's cache before the step, and stores it afterwards if the step has changed it.

A stored cache is a "bundle": a set of files that the masters keep under one name. It is looked up by the cache's `key`
and by a hash of its paths and of its `files`, such as a lock file. A hit is exact if both match, and partial if the
`files` differ. After an exact hit, a fingerprint of the restored files shows whether the step has changed them.

A bundle is normally copied into the step's file system. If it lies in the workspace and the agent has used it before,
the agent unpacks it once and mounts that copy instead; see `MountedTrees`.

The result of each lookup goes into the attempt's journal, so that it survives a restart of the agent. Cache errors
become warnings and never fail a step.
"""

from __future__ import annotations

import posixpath
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final

from pistage.agent.attempt.cache_inputs import CacheInputs
from pistage.agent.attempt.cached_files import (
    HOME_PREFIX,
    WHOLE_WORKSPACE,
    WORKSPACE_PATH,
    CachedFiles,
    OtherPathsError,
)
from pistage.agent.attempt.changing_files import store_when_stable
from pistage.agent.attempt.mounted_trees import MountedTrees
from pistage.agent.attempt.warnings import AttemptWarnings, abbreviate_names
from pistage.agent.files.transfers import FileTransfers, StoredBundle
from pistage.agent.files.unpacked_trees import UnpackedTree
from pistage.agent.journal.entries import JournalEntry
from pistage.agent.runtimes.common.containers import WORKSPACE
from pistage.agent.runtimes.common.contract import ExecutionError, Executor
from pistage.agent.runtimes.common.file_trees import fingerprint_of
from pistage.background import run_in_thread
from pistage.core.attempt_events import Accepted, AttemptEvent, CacheStored
from pistage.core.paths.selection import Selection
from pistage.core.plans.artifacts_and_caches import Cache
from pistage.core.plans.plan import Step
from pistage.core.values.sizes import size_text
from pistage.value import Frozen, replace
from pistage.wire import now_ms
from pistage.wire.bundles import BundleEntry, FileKind
from pistage.wire.stored_files import CacheRequest, FoundCache, UploadRequest

_LOOKUP_KEY: Final = "cache:"  # journal key prefix: a step's `_Lookup`
_REPORTS_KEY: Final = "cached-reports:"  # journal key prefix: the reports that a step's cache has restored


class _Lookup(Frozen):
    """The result of looking up a step's cache. After the step, it decides whether the cache is stored again."""

    files_hash: str  # "DIGEST OF THE PATHS:HASH OF THE `files`"
    bundle: StoredBundle | None = None  # the restored cache, or None for a miss
    is_exact: bool = False
    fingerprint: str = ""  # of the restored files, before the step ran


def cache_variables(entry: JournalEntry, step: Step) -> dict[str, str]:
    """Return $PISTAGE_CACHE_HIT for a step with a cache."""
    lookup = _read_lookup(entry, step)
    if step.cache is None:
        return {}
    is_hit = lookup is not None and lookup.is_exact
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
        self._attempt_fields: dict[str, Any] = {"attempt_id": entry.attempt_id, "fence": entry.assign.fence}
        self._executor = executor
        self._transfers = transfers
        self._warnings = remarks
        self._report = report

    async def put_back(self, step: Step, home: str = "") -> None:
        """Restore the step's cache. Call this before the step starts."""
        if step.cache is None or self._entry.read(_LOOKUP_KEY + step.id) is not None:
            return  # there is no cache, or the journal shows that it was already looked up
        try:
            cached = await self._cached_files(step, home)
            files_hash = f"{cached.paths_digest}:{await cached.hash_key_files(step.cache)}"
        except ExecutionError as error:
            self._warn_not_restored(step.cache, error)
            return  # without a recorded lookup, `store` does nothing

        lookup = _Lookup(files_hash=files_hash)  # a miss, until the cache is restored
        try:
            found = await self._find(step.cache, files_hash, cached)
            if found is not None and (found.is_exact or not step.cache.needs_exact_hit):
                bundle = await self._restore(step, found.bundle, cached)
                if cached.is_all_in_workspace:
                    self._mounted.note_cache(step.cache.key, bundle)  # so that it is mounted the next time
                lookup = replace(
                    lookup, bundle=bundle, is_exact=found.is_exact, fingerprint=cached.restored_fingerprint
                )
                await self._record_restored_reports(step, cached.restored_entries)
        except OtherPathsError:
            pass  # a cache of other paths counts as a miss
        except ExecutionError as error:
            self._warn_not_restored(step.cache, error)
            if cached.is_partly_restored:
                return  # a file may be truncated, so `store` must not pass this cache on to other runs
        _write_lookup(self._entry, step, lookup)  # recorded last, so that an interrupted restore is repeated

    def note_of(self, step: Step) -> str:
        """Return a user-facing note on the cache hit or miss, or "" if the step has no cache."""
        lookup = _read_lookup(self._entry, step)
        if step.cache is None or lookup is None:
            return ""
        if lookup.bundle is None:
            return f"cache {step.cache.key}: miss"
        files = lookup.bundle.files
        how = "hit" if lookup.is_exact else "partial hit: its `files` differ"
        noun = "file" if files == 1 else "files"
        return f"cache {step.cache.key}: {how}, {files:,} {noun}, {size_text(lookup.bundle.size)}"

    async def store(self, step: Step, home: str = "") -> None:
        """Store the step's cache if the step changed it. Call this after the step has succeeded."""
        lookup = _read_lookup(self._entry, step)
        if step.cache is None or lookup is None:
            return
        try:
            cached = await self._cached_files(step, home)
            if lookup.is_exact and await cached.fingerprint(cached.selection) == lookup.fingerprint:
                return
            store = partial(self._store, step.cache, cached, lookup)
            # `settle` decides what to store for a file that keeps changing during the upload. None omits the file.
            changing = await store_when_stable(cached.list_entries, store, settle=lambda *_: None)
            if changing:
                self._warnings.add(
                    f"the cache {step.cache.key} omits files that keep changing: {abbreviate_names(changing)}"
                )
        except ExecutionError as error:
            self._warnings.add(f"the cache {step.cache.key} was not stored: {error.reason}")

    async def _cached_files(self, step: Step, home: str) -> CachedFiles:
        files = await self._executor.files_of(step)
        return await CachedFiles.of_step(self._entry.assign, step, files, home, CacheInputs.of_attempt(self._entry))

    def _warn_not_restored(self, cache: Cache, error: ExecutionError) -> None:
        self._warnings.add(f"the cache {cache.key} was not restored: {error.reason}")

    async def _find(self, cache: Cache, files_hash: str, cached: CachedFiles) -> FoundCache | None:
        """Find the cache to restore. Prefer a cache that this attempt has saved, since it was made from this commit."""
        for saved in reversed(self._stored_by_attempt()):
            if (saved.key, saved.files_hash) == (cache.key, files_hash):
                return FoundCache(bundle=saved.bundle, is_exact=True)
        # `skips_concurrent` excludes the caches that other runs have saved since this attempt was assigned. They may be
        # newer than the checkout, so that a tool would take an outdated build in the workspace for up to date.
        wanted = CacheRequest(
            **self._attempt_fields, key=cache.key, files_hash=files_hash, skips_concurrent=cached.is_any_in_workspace
        )
        return await self._transfers.cache(wanted)

    def _stored_by_attempt(self) -> list[CacheStored]:
        return [event for event in self._entry.events if isinstance(event, CacheStored)]

    async def _restore(self, step: Step, bundle: str, cached: CachedFiles) -> StoredBundle:
        """Mount or copy a cache, and set `cached.restored_fingerprint` to the fingerprint of its files.

        Unless this attempt has saved the cache, its files become older than the attempt.
        """
        only = await self._paths_beside_inputs(bundle, cached)

        async def put(before_s: int | None = None) -> StoredBundle:
            placed = cached.path_in_step
            return await self._transfers.put(bundle, cached, placed=placed, is_kept=True, only=only, before_s=before_s)

        if any(saved.bundle == bundle for saved in self._stored_by_attempt()):
            return await put()
        # Restored files are dated before the second in which the attempt was accepted. That makes them older than the
        # checkout and the artifacts, which arrive later.
        accepted_s = next(event.at for event in self._entry.events if isinstance(event, Accepted)) // 1000
        if only is None and (mounted := await self._mount(step, bundle, cached, accepted_s)) is not None:
            return mounted
        return await put(before_s=accepted_s)

    async def _paths_beside_inputs(self, bundle: str, cached: CachedFiles) -> set[str] | None:
        """Return the paths of a cache that replace none of the task's inputs, or None if that is true of all."""
        if not cached.inputs.paths:
            return None
        _root, entries = await self._transfers.read_placed(bundle, placed=cached.path_in_step, is_kept=True)
        is_in_the_way = cached.inputs.would_be_replaced_by
        paths = await run_in_thread(lambda: {one.path for one in entries if not is_in_the_way(one)})
        return paths if len(paths) < len(entries) else None

    async def _mount(self, step: Step, bundle: str, cached: CachedFiles, accepted_s: int) -> StoredBundle | None:
        """Try to mount a cache, with the same effect on `cached` as writing it. Return None if it must be copied.

        `MountedTrees.provide` calls `unpack` to fill an unpacked copy of the cache, and `before_move` before it moves
        that copy's files into the workspace.
        """

        async def unpack(tree: UnpackedTree) -> None:
            await self._transfers.put(
                bundle, tree, placed=cached.checked_path_in_step, is_kept=True, before_s=accepted_s
            )
            tree.cache_fingerprint = await tree.fingerprint(WHOLE_WORKSPACE)

        async def before_move(tree: UnpackedTree) -> None:
            cached.is_partly_restored = True
            if (reports := self._report_paths()) is not None:
                await self._record_restored_reports(step, (await tree.find(reports)).entries)

        if not (cached.is_all_in_workspace and self._mounted.wants_cache(bundle)):
            return None
        files = await self._executor.files_of(step)
        # Where the files of a bundle go depends on the cached paths and on the home directory.
        tree_key = (cached.paths_digest, cached.path_in_step(HOME_PREFIX))
        provided = await self._mounted.provide(
            bundle, tree_key, unpack, files, top=WORKSPACE_PATH, before_s=accepted_s, before_move=before_move
        )
        if provided is None:
            return None
        tree, moves = provided
        root = await self._transfers.read_root(bundle, is_kept=True)
        cached.restored_fingerprint = tree.cache_fingerprint
        renamed = await files.look_at([tree.prefix + path for path in moves.renamed])
        # Renaming a file gives it a new change time (ctime), whereas renaming its directory does not. The fingerprint
        # covers change times, so it must be computed again if any single file was renamed.
        renamed_files = {entry.path: entry for entry in renamed if entry.kind is FileKind.FILE}
        if renamed_files:
            unpacked = (await tree.find(WHOLE_WORKSPACE)).entries
            in_workspace = (renamed_files.get(entry.path, entry) for entry in unpacked)
            cached.restored_fingerprint = await run_in_thread(fingerprint_of, in_workspace)
        cached.is_partly_restored = False
        return StoredBundle(bundle, root.files, root.size)

    async def _store(self, cache: Cache, cached: CachedFiles, lookup: _Lookup, entries: Sequence[BundleEntry]) -> None:
        files = [entry for entry in entries if entry.kind is not FileKind.DIRECTORY]
        if not files:
            self._warnings.add(
                f"the cache {cache.key} was not stored: there is no file at {abbreviate_names(cache.paths)}"
            )
            return
        # `store` has already compared fingerprints. But if a cached path leads through a symbolic link, only the
        # listing in `entries` shows that its files are unchanged.
        if lookup.is_exact and await run_in_thread(fingerprint_of, entries) == lookup.fingerprint:
            return
        size = sum(entry.size for entry in files)
        announcement = UploadRequest(**self._attempt_fields, size=size, files=len(files))
        # `is_cut_by_path` splits the data into blocks by the files' paths, so that later versions upload less.
        stored = await self._transfers.send(
            cached, entries, named=cached.path_in_bundle, is_kept=True, is_cut_by_path=True, announcement=announcement
        )
        if lookup.is_exact and stored == lookup.bundle:  # only change times differ, as after a hard link
            return
        # Let the next attempt mount the new cache. If it has changed despite an exact hit, it probably changes in every
        # run, and is not worth unpacking.
        if cached.is_all_in_workspace and not lookup.is_exact:
            self._mounted.note_cache(cache.key, stored)
        await self._report(
            CacheStored(
                **self._attempt_fields,
                at=now_ms(),
                key=cache.key,
                files_hash=lookup.files_hash,
                bundle=stored.name,
                files=stored.files,
                size=stored.size,
            )
        )

    async def _record_restored_reports(self, step: Step, restored: Sequence[BundleEntry]) -> None:
        """Journal which of the task's report files came from the cache, so that they do not count as this attempt's."""
        if (wanted := self._report_paths()) is None:
            return
        stamps = await run_in_thread(lambda: [_stamp_of(one) for one in restored if wanted.takes(one.path)])
        if stamps:
            self._entry.write(_REPORTS_KEY + step.id, stamps)

    def _report_paths(self) -> Selection | None:
        if (asked := self._entry.assign.task.reports) is None:
            return None
        return Selection(posixpath.normpath(f"{WORKSPACE}/{one}")[1:] for one in (*asked.junit, *asked.coverage))


def _write_lookup(entry: JournalEntry, step: Step, lookup: _Lookup) -> None:
    """Journal a lookup as a flat list. A miss has an empty bundle and fingerprint."""
    bundle = lookup.bundle or StoredBundle("", 0, 0)
    fields = [lookup.files_hash, bundle.name, bundle.files, bundle.size, lookup.is_exact, lookup.fingerprint]
    entry.write(_LOOKUP_KEY + step.id, fields)


def _read_lookup(entry: JournalEntry, step: Step) -> _Lookup | None:
    """Return what `_write_lookup` has journaled for a step, or None if it has not been called."""
    if (fields := entry.read(_LOOKUP_KEY + step.id)) is None:
        return None
    files_hash, bundle_name, file_count, size, is_exact, fingerprint = fields
    bundle = StoredBundle(bundle_name, file_count, size) if fingerprint else None
    return _Lookup(files_hash=files_hash, bundle=bundle, is_exact=is_exact, fingerprint=fingerprint)


def _stamp_of(file: BundleEntry) -> str:
    """Identify one version of a file by its size, modification time and base name."""
    return f"{file.size} {file.mtime_ns} {posixpath.basename(file.path)!a}"
