"""Restores the logs and artifacts that a restored state refers to, and reports which ones are lost.

Each is taken from the first source that has an intact copy: the data directory itself, the backup, or the archive.
"""

from __future__ import annotations

import shutil
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Final

from pistage import wire
from pistage.core import ids
from pistage.core.machine import meta
from pistage.core.machine.cluster import restores
from pistage.errors import Code, PistageError
from pistage.master.backup import copies
from pistage.master.backup.copies import STATE, UnreadableItem
from pistage.master.backup.create import newest_backup
from pistage.master.files.archived_blocks import ArchivedBlocks
from pistage.master.logs import run_index
from pistage.master.logs.archive import archive_at
from pistage.master.logs.archiver import fetch_stubs
from pistage.master.state.layout import MasterPath
from pistage.master.state.queries import backup_queries
from pistage.master.state.queries.backup_queries import RunWithOutput
from pistage.value import Frozen

_THREADS: Final = 8  # parallel requests hide the archive's latency
_RUNS_AT_ONCE: Final = 500


class BackupSource(Frozen, kw_only=False):
    """The input of a restore: a state snapshot, and its backup `directory` if it is part of a full backup."""

    snapshot: Path
    directory: Path | None = None


def find_backup(path: Path) -> BackupSource:
    """Return the snapshot or backup at `path`, or the newest backup in that directory.

    Raise PistageError `usage` if there is none.
    """
    if not path.is_dir():
        return BackupSource(path, path.parent if path.name == STATE and (path.parent / "logs").is_dir() else None)
    found = path if (path / STATE).exists() else newest_backup(path)
    if found is None:
        raise PistageError(
            Code.USAGE,
            f"{path} holds no backup",
            hint="give a path that `pistage cluster backup` or `pistage cluster snapshot` has written",
        )
    return BackupSource(found / STATE, found)


class RestoredContents:
    """Restores run logs and artifacts into a master's data directory, and lists those that are lost.

    Call `bring_back` to do the work, before a master opens the state database.

    `url` is the address of the archive (an object store), or "" if there is none. Archived logs are not copied. They
    are only checked for existence, or read in full if `reads_all` is set.
    """

    def __init__(self, data_dir: Path, backup: Path | None, url: str, *, reads_all: bool = False) -> None:
        self._data_dir, self._backup, self._url, self._reads_all = data_dir, backup, url, reads_all
        self._cluster_id = ""
        # After the archive has failed once, it is not contacted again for each run.
        self._silent: PistageError | None = None
        self.unreadable: list[UnreadableItem] = []
        self.runs = self.artifacts = 0
        self.later_runs = 0  # runs missing from the state whose logs are on disk or in the archive

    def bring_back(self, db: sqlite3.Connection) -> None:
        """Restore all logs and artifacts into the data directory. Raise PistageError `storage` if writing fails."""
        self._cluster_id = meta.get(db, "cluster_id") or ""
        try:
            self._bring_output(db)
            self._bring_artifacts(db)
            for entry in (MasterPath.OUTPUT, MasterPath.BLOCKS):
                copies.sync_tree(entry.within(self._data_dir))
        except OSError as error:
            raise PistageError(
                Code.STORAGE,
                f"cannot write to {self._data_dir}: {error.strerror or error}",
                hint="free space and restore again; files that were already copied are kept",
            ) from None
        self._count_later_runs(db)

    # --- output -------------------------------------------------------------------------------------------------

    def _bring_output(self, db: sqlite3.Connection) -> None:
        if self._backup is not None:
            restores.record_lost_logs(db, sorted(path.stem for path in self._backup.glob(f"logs/*{copies.DROPPED}")))
        archived = backup_queries.archived(db)
        runs = backup_queries.runs_with_output(db)
        with ThreadPoolExecutor(_THREADS) as threads:
            while some := list(islice(runs, _RUNS_AT_ONCE)):
                results = threads.map(lambda run: self._bring_run(run, archived.get(run.id)), some)
                for run, (flaw, place) in zip(some, results, strict=True):
                    self.runs += not flaw
                    if flaw:
                        self.unreadable.append(UnreadableItem(f"the logs of {run.title}", flaw))
                    if place:
                        restores.note_archived(db, run.id, self._url, place)

    def _bring_run(self, run: RunWithOutput, archived: tuple[str, str] | None) -> tuple[str, str]:
        """Restore one run's logs, and return a pair of strings.

        The first is the reason why the logs are incomplete, or "" if they are complete. The second is their location in
        the archive if the state does not record it yet, otherwise "".
        """
        target = MasterPath.OUTPUT.within(self._data_dir) / run.id
        saved = None if self._backup is None else self._backup / "logs" / run.id
        flaw = copies.verify_logs(target, run)
        if saved is not None and saved.is_dir() and _is_better(saved, target, run, has_flaw=bool(flaw)):
            fresh = target.with_suffix(".mending")
            shutil.rmtree(fresh, ignore_errors=True)
            fresh.mkdir(parents=True)
            copies.copy_readable(saved, fresh)
            _put_in_place(fresh, target)
            flaw = copies.verify_logs(target, run)
        place = ""
        try:
            if flaw and run.is_over and (found := archived or self._place_in_archive(run.id)):
                self._bring_archived(run, *found, target=target)
                flaw, place = copies.verify_logs(target, run), "" if archived else found[1]
            if any(target.glob("*.stub")):
                self._refuse_if_silent()
                copies.verify_archived_logs(target, reads_all=self._reads_all)
        except PistageError as error:
            if error.code is not Code.STORAGE:
                self._silent = error
            flaw = error.message
        return flaw, place

    def _place_in_archive(self, run_id: str) -> tuple[str, str] | None:
        """Search the archive for a run's logs that were uploaded after the backup was taken.

        Return their location, or None.

        Only a location that has the log index counts: the index is uploaded last, so it proves that the copy is
        complete.
        """
        if not self._url:
            return None
        self._refuse_if_silent()
        names = [name for name, _ in archive_at(self._url).objects_below(f"{self._cluster_id}/{run_id}")]
        places = [name.removesuffix("/index") for name in names if name.endswith("/index")]
        return (self._url, max(places)) if places else None

    def _bring_archived(self, run: RunWithOutput, url: str, place: str, *, target: Path) -> None:
        self._refuse_if_silent()
        fresh = target.with_suffix(".mending")
        fetch_stubs(url, f"{self._cluster_id}/{run.id}/{place}", fresh)
        _put_in_place(fresh, target)

    def _refuse_if_silent(self) -> None:
        if self._silent is not None:
            raise PistageError(self._silent.code, self._silent.message)

    def _count_later_runs(self, db: sqlite3.Connection) -> None:
        found = {path.name for path in MasterPath.OUTPUT.within(self._data_dir).glob("*")}
        if self._url and self._silent is None:
            with suppress(PistageError):  # the count is only informational
                found.update(archive_at(self._url).directories_below(self._cluster_id))
        self.later_runs = sum(map(ids.is_id, found - backup_queries.known_runs(db)))

    # --- artifacts ----------------------------------------------------------------------------------------------

    def _bring_artifacts(self, db: sqlite3.Connection) -> None:
        artifacts = backup_queries.artifacts(db)
        flaws = {bundle: self._bring_bundle(bundle) for bundle in dict.fromkeys(bundle for _, bundle in artifacts)}
        lost = [UnreadableItem(f"the artifact {title}", flaws[bundle]) for title, bundle in artifacts if flaws[bundle]]
        self.unreadable += lost
        self.artifacts = len(artifacts) - len(lost)
        caches = backup_queries.cache_bundles(db)
        blocks = MasterPath.BLOCKS.within(self._data_dir)
        restores.forget_caches(db, [one for one in caches if not (blocks / one[:2] / one).exists()])

    def _bring_bundle(self, bundle: str) -> str:
        """Restore all available data blocks of one artifact.

        Return "" if it is complete, otherwise a description of what is missing.
        """
        try:
            root = self._bring_block(bytes.fromhex(bundle))
            digests = [] if root is None else copies.blocks_of(root)
        except (ValueError, PistageError):
            root = None
        if root is None:
            flaw = "its index is missing"
        else:
            lost = sum(self._bring_block(digest) is None for digest in digests)
            flaw = f"{lost} of its {len(digests)} blocks are missing" if lost else ""
        return f"{flaw}, and {self._silent.message}" if flaw and self._silent else flaw

    def _bring_block(self, digest: bytes) -> bytes | None:
        if (data := copies.read_verified_block(self._data_dir, digest)) is not None:
            return data
        if self._backup is not None:
            data = copies.read_verified_block(self._backup, digest)
        if data is None and self._url and self._silent is None:
            try:
                data = ArchivedBlocks(archive_at(self._url), self._cluster_id).get(digest)
            except PistageError as error:
                self._silent = error
        if data is not None:
            copies.write_block(self._data_dir, digest, data)
        return data


def _is_better(saved: Path, here: Path, run: RunWithOutput, *, has_flaw: bool) -> bool:
    """Return whether the backup's copy of a run's logs should replace the local copy."""
    if not here.exists():
        return True
    is_longer = run_index.extent(saved / "index")[0] > run_index.extent(here / "index")[0]
    return (has_flaw or (is_longer and not run.is_over)) and not copies.verify_logs(saved, run)


def _put_in_place(fresh: Path, target: Path) -> None:
    """Rename a directory to a run's log directory. An existing directory is moved aside, not deleted."""
    if target.exists():
        target.rename(target.with_name(f"{target.name}.{wire.new_id()}.aside"))
    fresh.rename(target)
