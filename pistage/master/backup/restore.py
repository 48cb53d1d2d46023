"""Restores the logs and artifacts that a restored state refers to, and reports which ones are lost.

Each is taken from the first source that has an intact copy: the data directory itself, the backup, or the archive.
A journal records what is verified, so that an interrupted restore continues.

These terms are used:

- The archive is an object store, such as S3, for the logs and artifacts of old runs.
- A place names one upload of a run's logs in the archive, at `CLUSTER_ID/RUN_ID/PLACE`.
- A pack is a tar file of the backup. A member is the range of a pack that holds one run's logs or one block.
- A bundle is the digest of an artifact's root block, which lists the artifact's other blocks.
- A flaw is a description of why a run's logs or an artifact are incomplete, or "" if they are complete.
"""

from __future__ import annotations

import shutil
import sqlite3
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from itertools import chain, islice
from pathlib import Path
from typing import Final, NamedTuple

from pistage import wire
from pistage.client.backup import ProgressCallback, ignore_progress
from pistage.core import ids
from pistage.core.machine import meta
from pistage.core.machine.cluster import restores
from pistage.errors import Code, PistageError
from pistage.file_status import exists, is_dir
from pistage.master.backup import copies, packs
from pistage.master.backup.copies import STATE, UnreadableItem
from pistage.master.backup.create import newest_backup
from pistage.master.files.archived_blocks import ArchivedBlocks
from pistage.master.logs import run_index
from pistage.master.logs.archive import archive_at
from pistage.master.logs.archiver import fetch_stubs
from pistage.master.logs.run_archive import unpack_run
from pistage.master.state.backup_catalog import PackMember, find_member
from pistage.master.state.layout import MasterPath
from pistage.master.state.queries import backup_queries
from pistage.master.state.queries.backup_queries import RunWithOutput
from pistage.master.state.restore_journal import RestoreJournal
from pistage.value import Frozen
from pistage.wire.block_compression import compress_block, plain_block

_THREADS: Final = 8  # parallel requests hide the archive's latency
_BATCH = 64  # the number of runs or artifacts between two commits of the journal


class BackupSource(Frozen, kw_only=False):
    """The input of a restore: a state snapshot, and its backup `directory` if it is part of a full backup."""

    snapshot: Path
    directory: Path | None = None


def find_backup(path: Path) -> BackupSource:
    """Return the snapshot or backup at `path`, or the newest backup in that directory.

    Raise PistageError `usage` if there is none.
    """
    if not is_dir(path):
        is_full = path.name == STATE and any(is_dir(path.parent / name) for name in ("logs", packs.PACKS))
        return BackupSource(path, path.parent if is_full else None)
    found = path if exists(path / STATE) else newest_backup(path)
    if found is None:
        raise PistageError(
            Code.USAGE,
            f"{path} holds no backup",
            hint="give a path that `pistage cluster backup` or `pistage cluster snapshot` has written",
        )
    return BackupSource(found / STATE, found)


class _LogsResult(NamedTuple):
    """The result of restoring one run's logs."""

    flaw: str
    new_place: str  # set if the logs were found at a place in the archive that the state does not know


class RestoredContents:
    """Restores run logs and artifacts into a master's data directory, and lists those that are lost.

    Call `bring_back` to do the work, before a master opens the state database.

    `url` is the address of the archive (an object store), or "" if there is none. Archived logs are not copied. They
    are only checked for existence, or read in full if `reads_all` is set.
    """

    def __init__(self, data_dir: Path, backup: Path | None, url: str, *, reads_all: bool = False) -> None:
        self._data_dir = data_dir
        self._backup = backup
        self._url = url
        self._reads_all = reads_all
        self._cluster_id = ""
        self._catalog: sqlite3.Connection | None = None
        # After the archive has failed once, it is not contacted again for each run.
        self._archive_error: PistageError | None = None
        self.unreadable: list[UnreadableItem] = []
        self.runs = 0  # runs whose logs are complete
        self.artifacts = 0  # artifacts that are complete
        self.later_runs = 0  # runs missing from the state whose logs are on disk or in the archive

    def bring_back(self, db: sqlite3.Connection, progress: ProgressCallback = ignore_progress) -> None:
        """Restore all logs and artifacts into the data directory. Raise PistageError `storage` if writing fails."""
        self._cluster_id = meta.get(db, "cluster_id") or ""
        try:
            with ExitStack() as stack:
                if self._backup is not None and _has_packs(self._backup):
                    catalog = backup_queries.open_snapshot(self._backup / packs.PACKS / packs.CATALOG)
                    self._catalog = stack.enter_context(closing(catalog))
                journal = stack.enter_context(closing(RestoreJournal(self._data_dir)))
                self._bring_logs(db, journal, progress)
                self._bring_artifacts(db, journal, progress)
            progress("finishing", 0, 0)  # this stage has no items to count
            for entry in (MasterPath.OUTPUT, MasterPath.BLOCKS):
                copies.sync_tree(entry.within(self._data_dir))
        except OSError as error:
            raise PistageError(
                Code.STORAGE,
                f"cannot write to {self._data_dir}: {error.strerror or error}",
                hint="free space and restore again; files that were already copied are kept",
            ) from None
        self._count_later_runs(db)

    def _find_in_packs(self, name: str) -> PackMember | None:
        return None if self._catalog is None else find_member(self._catalog, name)

    # --- logs ---------------------------------------------------------------------------------------------------

    def _bring_logs(self, db: sqlite3.Connection, journal: RestoreJournal, progress: ProgressCallback) -> None:
        """Restore the logs of every run that the journal does not list as verified."""
        # A marker names a run whose logs were deleted while the backup was being taken.
        markers = self._backup.glob(f"logs/*{copies.DROPPED}") if self._backup else ()
        dropped = sorted(path.stem for path in markers)
        if dropped:
            restores.record_lost_logs(db, dropped)
        total = backup_queries.count_runs_with_output(db)
        runs = self._runs_to_restore(db, journal, progress, total)
        with ThreadPoolExecutor(_THREADS) as threads:
            while batch := list(islice(runs, _BATCH)):
                self._bring_batch(db, journal, threads, batch)

    def _runs_to_restore(
        self, db: sqlite3.Connection, journal: RestoreJournal, progress: ProgressCallback, total: int
    ) -> Iterator[RunWithOutput]:
        """Iterate over the runs that the journal does not list. Count the others as complete, and report progress."""
        seen = 0

        def is_wanted(run_id: str, finished_at: int | None) -> bool:
            nonlocal seen
            progress(f"restoring the logs of {total:,} runs", seen, total)
            seen += 1
            is_done = self._journal_entry(run_id, finished_at) in journal
            if is_done:
                self.runs += 1
            return not is_done

        return backup_queries.runs_with_output(db, is_wanted)

    def _bring_batch(
        self, db: sqlite3.Connection, journal: RestoreJournal, threads: ThreadPoolExecutor, batch: list[RunWithOutput]
    ) -> None:
        """Restore the logs of several runs in parallel. Only the calling thread uses the databases."""
        run_ids = [run.id for run in batch]
        archived = backup_queries.archived(db, run_ids)
        archive_locations = map(archived.get, run_ids)
        pack_members = map(self._find_in_packs, run_ids)
        results = threads.map(self._bring_run, batch, archive_locations, pack_members)
        for run, result in zip(batch, results, strict=True):
            self._note_result(journal, run, result)
            if result.new_place:
                restores.note_archived(db, run.id, self._url, result.new_place)
        journal.commit()

    def _note_result(self, journal: RestoreJournal, run: RunWithOutput, result: _LogsResult) -> None:
        """Count a run's logs as unreadable or complete. Journal them if a repeated restore may skip them."""
        if result.flaw:
            self.unreadable.append(UnreadableItem(f"the logs of {run.title}", result.flaw))
            return
        self.runs += 1
        # A new place is written to the state, and is lost if this restore is interrupted. The next restore must then
        # find the place again, so it must not skip the run.
        if run.is_over and not result.new_place:
            journal.add(self._journal_entry(run.id, run.finished_at))

    def _journal_entry(self, run_id: str, finished_at: int | None) -> str:
        target = MasterPath.OUTPUT.within(self._data_dir) / run_id
        return _fingerprint(f"{run_id} {finished_at} {self._reads_all}", list(target.rglob("*")))

    def _bring_run(
        self, run: RunWithOutput, archived: tuple[str, str] | None, member: PackMember | None
    ) -> _LogsResult:
        """Restore one run's logs from the backup or else from the archive, and verify them.

        `archived` is the archive's URL and the place according to the state. `member` locates the logs in the packs.
        """
        target = MasterPath.OUTPUT.within(self._data_dir) / run.id
        flaw = self._repair_from_backup(run, member, target)
        new_place = ""
        try:
            may_be_in_archive = bool(flaw) and run.is_over
            if may_be_in_archive and archived:
                url, place = archived
                flaw = self._fetch_archived_logs(run, url, place, target=target)
            elif may_be_in_archive and (found_place := self._search_archive(run.id)) is not None:
                flaw = self._fetch_archived_logs(run, self._url, found_place, target=target)
                new_place = found_place
            if any(target.glob("*.stub")):  # a stub points to logs in the archive
                self._raise_if_archive_failed()
                copies.verify_archived_logs(target, reads_all=self._reads_all)
        except PistageError as error:
            if error.code is not Code.STORAGE:  # a damaged file does not mean that the whole archive is failing
                self._archive_error = error
            flaw = error.message
        return _LogsResult(flaw, new_place)

    def _repair_from_backup(self, run: RunWithOutput, member: PackMember | None, target: Path) -> str:
        """Replace a run's logs at `target` with the backup's copy if that is better. Return the remaining flaw."""
        flaw = copies.verify_logs(target, run)
        new_copy = target.with_suffix(".mending")
        shutil.rmtree(new_copy, ignore_errors=True)
        may_be_incomplete = flaw or not run.is_over or not exists(target)
        if may_be_incomplete and self._copy_saved_logs(run.id, member, new_copy):
            if _is_backup_better(new_copy, target, run, has_flaw=bool(flaw)):
                _replace_directory(new_copy, target)
                flaw = copies.verify_logs(target, run)
            shutil.rmtree(new_copy, ignore_errors=True)
        if flaw and self._backup is not None and member is not None:
            packs.mark_suspect(self._backup, member)  # makes the next backup verify the pack
        return flaw

    def _copy_saved_logs(self, run_id: str, member: PackMember | None, into: Path) -> bool:
        """Copy what is readable of a run's logs from the backup. Return False if the backup has none."""
        if self._backup is None:
            return False
        if is_dir(saved := self._backup / "logs" / run_id):
            copies.copy_readable(saved, into)
        elif member is not None:
            pack = packs.pack_path(self._backup, member.pack)
            span = range(member.start, member.start + member.size)
            try:
                unpack_run(pack, into, span=span, prefix=f"logs/{run_id}/")
            except (OSError, PistageError) as error:  # verification reports what is missing
                if isinstance(error, OSError) and error.errno in copies.DISK_FULL:
                    raise
        return exists(into)

    def _search_archive(self, run_id: str) -> str | None:
        """Search the archive for a run's logs that were uploaded after the backup was taken, and return their place.

        Only a place that has the log index counts: the index is uploaded last, so it proves that the copy is complete.
        """
        if not self._url:
            return None
        self._raise_if_archive_failed()
        names = [name for name, _ in archive_at(self._url).objects_below(f"{self._cluster_id}/{run_id}")]
        places = [name.removesuffix("/index") for name in names if name.endswith("/index")]
        return max(places, default=None)

    def _fetch_archived_logs(self, run: RunWithOutput, url: str, place: str, *, target: Path) -> str:
        """Replace a run's logs at `target` with stubs that point to the archive. Return the remaining flaw."""
        self._raise_if_archive_failed()
        new_copy = target.with_suffix(".mending")
        fetch_stubs(url, f"{self._cluster_id}/{run.id}/{place}", new_copy)
        _replace_directory(new_copy, target)
        return copies.verify_logs(target, run)

    def _raise_if_archive_failed(self) -> None:
        if self._archive_error is not None:
            raise PistageError(self._archive_error.code, self._archive_error.message)

    def _count_later_runs(self, db: sqlite3.Connection) -> None:
        found = {path.name for path in MasterPath.OUTPUT.within(self._data_dir).glob("*")}
        if self._url and self._archive_error is None:
            with suppress(PistageError):  # the count is only informational
                found.update(archive_at(self._url).directories_below(self._cluster_id))
        names = filter(ids.is_id, found)
        while batch := list(islice(names, _BATCH)):
            self.later_runs += len(batch) - len(backup_queries.known_runs(db, batch))

    # --- artifacts ----------------------------------------------------------------------------------------------

    def _bring_artifacts(self, db: sqlite3.Connection, journal: RestoreJournal, progress: ProgressCallback) -> None:
        total = backup_queries.count_artifacts(db)
        flaws: dict[str, str] = {}  # by bundle
        # Artifacts with the same files share one bundle.
        for number, (bundle, artifact_count) in enumerate(backup_queries.artifact_bundles(db), 1):
            progress(f"restoring {total:,} artifacts", self.artifacts + len(flaws), total)
            if flaw := self._bring_bundle(bundle, journal):
                flaws[bundle] = flaw
            else:
                self.artifacts += artifact_count
            if number % _BATCH == 0:
                journal.commit()
        journal.commit()
        lost = backup_queries.artifacts(db, flaws) if flaws else []
        self.unreadable += [UnreadableItem(f"the artifact {title}", flaws[bundle]) for title, bundle in lost]
        self._forget_missing_caches(db)

    def _forget_missing_caches(self, db: sqlite3.Connection) -> None:
        """Remove each cache from the state unless the data directory has its root block. Caches are not restored."""
        caches = backup_queries.cache_bundles(db)
        blocks = MasterPath.BLOCKS.within(self._data_dir)
        # A block's file is in a subdirectory that is named after the first two digits of its digest.
        restores.forget_caches(db, [root for root in caches if not exists(blocks / root[:2] / root)])

    def _bring_bundle(self, bundle: str, journal: RestoreJournal) -> str:
        """Restore all available data blocks of one artifact.

        Return "" if it is complete, otherwise a description of what is missing.
        """
        flaw = self._bring_bundle_blocks(bundle, journal)
        if flaw and self._archive_error:  # the archive might have had the missing blocks
            return f"{flaw}, and {self._archive_error.message}"
        return flaw

    def _bring_bundle_blocks(self, bundle: str, journal: RestoreJournal) -> str:
        """Restore a bundle's root block and the blocks that it lists, and return the flaw."""
        try:
            root = self._bring_block(bytes.fromhex(bundle))
            digests = [] if root is None else copies.blocks_of(root)
        except ValueError, PistageError:
            root = None
        if root is None:
            return "its index is missing"
        blocks = [copies.block_path(self._data_dir, digest) for digest in digests]
        if all(map(exists, blocks)) and _fingerprint(bundle, blocks) in journal:
            return ""
        lost = sum(self._bring_block(digest) is None for digest in digests)
        if lost:
            return f"{lost} of its {len(digests)} blocks are missing"
        journal.add(_fingerprint(bundle, blocks))
        return ""

    def _bring_block(self, digest: bytes) -> bytes | None:
        """Make sure that the data directory has an intact block. Return it decompressed, or None if it is lost."""
        if (data := copies.read_verified_block(self._data_dir, digest)) is not None:
            return data
        stored = self._block_from_backup(digest)
        if stored is None:
            stored = self._block_from_archive(digest)
        if stored is None:
            return None
        plain = plain_block(digest, stored)
        is_compressed = stored != plain  # the archive and the backups of older clients have only plain blocks
        copies.write_block(self._data_dir, digest, stored if is_compressed else compress_block(stored))
        return plain

    def _block_from_backup(self, digest: bytes) -> bytes | None:
        """Read a block as it is stored in the backup, either in a file of its own or in a pack."""
        if self._backup is None:
            return None
        stored = copies.read_verified_block(self._backup, digest, as_stored=True)
        if stored is None and (member := self._find_in_packs(digest.hex())) is not None:
            stored = packs.read_block(self._backup, member, as_stored=True)
            if stored is None:
                packs.mark_suspect(self._backup, member)
        return stored

    def _block_from_archive(self, digest: bytes) -> bytes | None:
        if not self._url or self._archive_error is not None:
            return None
        try:
            return ArchivedBlocks(archive_at(self._url), self._cluster_id).get(digest)
        except PistageError as error:
            self._archive_error = error
            return None


def _fingerprint(name: str, paths: list[Path]) -> str:
    """Return a journal entry for verified files. It changes if any of them is added, removed or modified."""
    last_changed_ns = max((path.lstat().st_ctime_ns for path in paths), default=0)
    return f"{name} {len(paths)} {last_changed_ns}"


def _has_packs(backup: Path) -> bool:
    """Return whether a backup has packs (tar files of logs and blocks) with an intact catalog of their contents.

    Raise PistageError `storage` if the catalog is damaged or missing, and the packs have not been extracted by hand.
    """
    if packs.has_intact_catalog(backup):
        return True
    unpacked_files = chain(backup.glob("logs/*/index"), backup.glob("files/*"))
    if any(backup.glob(f"{packs.PACKS}/*.tar")) and not any(unpacked_files):
        raise PistageError(
            Code.STORAGE,
            f"{backup / packs.PACKS / packs.CATALOG} is damaged or missing",
            hint=f"run `for pack in {packs.PACKS}/*.tar; do tar -xf $pack; done` in {backup}, and restore again",
        )
    return False


def _is_backup_better(backup_copy: Path, local_copy: Path, run: RunWithOutput, *, has_flaw: bool) -> bool:
    """Return whether the backup's copy of a run's logs should replace the local copy."""
    if not exists(local_copy):
        return True
    backup_records, _ = run_index.extent(backup_copy / "index")
    local_records, _ = run_index.extent(local_copy / "index")
    is_longer = backup_records > local_records
    is_wanted = has_flaw or (is_longer and not run.is_over)
    return is_wanted and copies.verify_logs(backup_copy, run) == ""


def _replace_directory(new_copy: Path, target: Path) -> None:
    """Rename a directory to a run's log directory. An existing directory is moved aside, not deleted."""
    if exists(target):
        target.rename(target.with_name(f"{target.name}.{wire.new_id()}.aside"))
    new_copy.rename(target)
