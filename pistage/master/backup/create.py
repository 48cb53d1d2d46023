"""Creates a backup over the API, as a new directory alongside earlier backups, which are never modified.

The state database is saved first, followed by the logs and content blocks that it refers to. These are stored in tar
files ("packs"), which a catalog indexes. The previous backup's packs are hard-linked instead of being downloaded again.
Each backup is therefore self-contained, but needs time and disk space only for new data.

An artifact is stored as a bundle: a root block that lists its other blocks. The root's digest names the bundle.
A flaw is a description of why a run's logs or a bundle are incomplete, or "" if they are complete.
"""

from __future__ import annotations

import logging
import re
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from pistage.client import Client
from pistage.client.backup import BackupCalls, ProgressCallback, ignore_progress
from pistage.core.machine import meta
from pistage.errors import Code, PistageError
from pistage.file_status import is_dir
from pistage.master.backup import copies
from pistage.master.backup.copies import STATE, UnreadableItem
from pistage.master.backup.packs import PackWriter, read_block
from pistage.master.logs.run_archive import unpack_run
from pistage.master.logs.run_index import close_compacted
from pistage.master.state.backup_catalog import find_member
from pistage.master.state.directories import sync_directory
from pistage.master.state.queries import backup_queries
from pistage.master.state.queries.backup_queries import RunWithOutput
from pistage.platforms import try_lock
from pistage.value import Mutable, field
from pistage.wire.block_compression import plain_block

log = logging.getLogger(__name__)

# A backup's directory is named after its time, such as 2026-01-31T235959.000Z.
_NAME: Final = re.compile(r"\d{4}-\d\d-\d\dT\d{6}\.\d{3}Z")
_UNFINISHED: Final = "unfinished"


class TakenBackup(Mutable, kw_only=False):
    """A summary of a finished backup: its path, how many runs and artifacts it covers, and which of them were
    unreadable.
    """

    path: Path
    runs: int = 0
    artifacts: int = 0
    fetched_bytes: int = 0
    unreadable: list[UnreadableItem] = field(default_factory=list)


def newest_backup(directory: Path) -> Path | None:
    """Return the path of the newest backup in a directory, or None if there is none."""
    return max(
        (path.parent for path in directory.glob(f"*/{STATE}") if _NAME.fullmatch(path.parent.name)), default=None
    )


async def take_backup(
    client: Client, directory: Path, progress: ProgressCallback = ignore_progress, *, verifies_all: bool = False
) -> TakenBackup:
    """Create a new backup in `directory`. Disk writes block, so run this on a dedicated event loop.

    Raise PistageError `conflict` if the directory holds backups of another cluster, or `storage` if writing fails.
    """
    try:
        with _lock_directory(directory):
            name = datetime.now(UTC).isoformat(timespec="milliseconds").replace(":", "").replace("+0000", "Z")
            taken = await _write(client, directory / _UNFINISHED, progress, verifies_all=verifies_all)
            copies.sync_tree(taken.path)
            taken.path = taken.path.rename(directory / name)
            sync_directory(directory)
    except OSError as error:
        raise PistageError(Code.STORAGE, f"cannot write a backup to {directory}: {error.strerror or error}") from None
    except sqlite3.Error as error:
        hint = f"free space and run the command again; if the disk is not full, delete {directory / _UNFINISHED} first"
        raise PistageError(Code.STORAGE, f"cannot write a backup to {directory}: {error}", hint=hint) from None
    if not taken.unreadable:
        await _record(client)
    return taken


async def _record(client: Client) -> None:
    """Report to the masters that a backup has finished, for the metric `pistage_backup_age_seconds`.

    Errors are not raised, because the backup is valid even if it cannot be reported. The masters may be unreachable,
    run an older version, or be a read-only test restore.
    """
    try:
        await BackupCalls(client).record_backup()
    except PistageError as error:
        if error.code is not Code.NOT_FOUND:
            log.warning("the backup is complete, but pistage_backup_age_seconds will not show it: %s", error)


@contextmanager
def _lock_directory(directory: Path) -> Iterator[None]:
    directory.mkdir(mode=0o700, exist_ok=True)
    with (directory / "lock").open("a") as lock:
        if not try_lock(lock.fileno()):
            raise PistageError(Code.CONFLICT, f"another backup is being written to {directory}")
        yield


async def _write(client: Client, path: Path, progress: ProgressCallback, *, verifies_all: bool) -> TakenBackup:
    """Write a backup to the directory `path`, and keep what an interrupted backup has saved there."""
    _clear_leftovers(path)
    previous = newest_backup(path.parent)
    taken = TakenBackup(path, fetched_bytes=await client.save_snapshot(path / STATE, progress=progress))
    progress("comparing with the previous backup", 0, 0)
    with closing(backup_queries.open_snapshot(path / STATE)) as db:
        ended_earlier = _ended_earlier(previous, meta.get(db, "cluster_id"))
        with closing(PackWriter(path, previous, progress)) as packs:
            packs.catalog.follow_state(path / STATE)
            packs.inherit(verifies_all=verifies_all)
            backup = _Backup(BackupCalls(client), db, packs, taken, previous, ended_earlier, progress)
            await backup.save_pending()
            is_intact = packs.repack()
            if not is_intact:  # the damaged data is pending again, so download it once more
                await backup.save_pending()
            progress("finishing", 0, 0)
            packs.finish()
            taken.runs = packs.catalog.count_runs()
            taken.artifacts = backup_queries.count_artifacts(db)
    return taken


def _clear_leftovers(path: Path) -> None:
    """Remove what an interrupted backup has left in `path`, except for its packs and its download of the state."""
    path.mkdir(mode=0o700, exist_ok=True)
    for directory in ("logs", "files", "run"):
        shutil.rmtree(path / directory, ignore_errors=True)
    # A fully downloaded state is removed because it may be out of date. The pattern matches the partial downloads of
    # earlier releases, whose names contain a process id.
    for file in (path / "run.tar", path / STATE, *path.glob(f".{STATE}.[0-9]*")):
        file.unlink(missing_ok=True)


def _ended_earlier(previous: Path | None, cluster_id: str | None) -> set[str]:
    """Return the ids of the finished runs whose logs may be copied from the previous backup's plain files.

    The result is empty if that backup has its logs only in packs, which are linked instead.

    Raises PistageError `conflict` if that backup is of another cluster. Otherwise, backups of a newly created
    cluster could displace those of the cluster that it replaced.
    """
    if previous is None:
        return set()
    with suppress(sqlite3.Error), closing(backup_queries.open_snapshot(previous / STATE)) as db:
        if meta.get(db, "cluster_id") != cluster_id:
            raise PistageError(
                Code.CONFLICT,
                f"{previous} is a backup of another cluster",
                hint="if the masters have lost their data, restore it; otherwise choose another directory",
            )
        has_plain_logs = any(previous.glob("logs/*/index"))
        return backup_queries.ended_runs(db) if has_plain_logs else set()
    return set()  # the previous snapshot is corrupt


class _Backup(Mutable, kw_only=False):
    """Adds the missing logs and artifacts of the state `db` to the packs.

    Backups of earlier releases have plain files instead of packs. If `previous` is one, its intact files are used.
    """

    calls: BackupCalls
    db: sqlite3.Connection
    packs: PackWriter
    taken: TakenBackup
    previous: Path | None
    ended_earlier: set[str]
    progress: ProgressCallback

    async def save_pending(self) -> None:
        """Save the bundles and runs that the catalog lists as incomplete, and record those that are unreadable."""
        # Artifacts go first, because a running task soon replaces the artifact that it saves as a checkpoint.
        await self._save_pending_bundles()
        await self._save_pending_runs()

    async def _save_pending_bundles(self) -> None:
        catalog = self.packs.catalog
        flaws = {}
        for bundle, done, total in catalog.pending(is_run=False):
            self.progress(f"saving {total:,} artifacts", done, total)
            if flaw := await self._save_bundle(bundle):
                flaws[bundle] = flaw
            else:
                catalog.complete(bundle)
        lost = backup_queries.artifacts(self.db, flaws) if flaws else []
        self.taken.unreadable = [UnreadableItem(f"the artifact {title}", flaws[bundle]) for title, bundle in lost]

    async def _save_pending_runs(self) -> None:
        catalog = self.packs.catalog
        for run_id, done, total in catalog.pending(is_run=True):
            self.progress(f"saving the logs of {total:,} runs", done, total)
            run = backup_queries.run_with_output(self.db, run_id)
            if run is None:  # the run has no attempt, and therefore no logs
                catalog.complete(run_id)
            elif flaw := await self._save_output(run):
                self.taken.unreadable.append(UnreadableItem(f"the logs of {run.title}", flaw))
            elif find_member(catalog.db, run_id):  # otherwise the logs were deleted during the backup
                catalog.complete(run_id)
            self.packs.checkpoint_if_due()

    async def _save_output(self, run: RunWithOutput) -> str:
        """Add a run's logs to the packs, from the previous backup's plain files or the masters. Return their flaw."""
        if self.previous is not None and run.id in self.ended_earlier:
            saved_logs = self.previous / "logs" / run.id
            if is_dir(saved_logs) and copies.verify_logs(saved_logs, run) == "":
                self.packs.add_logs(run.id, saved_logs)
                return ""
        flaw = await self._fetch_output(run)
        if not flaw:
            return ""
        # Logs that are deleted during the download arrive incomplete. On the second request, the master reports the
        # deletion.
        return await self._fetch_output(run)

    async def _fetch_output(self, run: RunWithOutput) -> str:
        """Download a run's logs into the packs, and return their flaw. Deleted logs get a marker file and no flaw."""
        packed = self.taken.path / "run.tar"
        unpacked = self.taken.path / "run"
        try:
            if not await self.calls.save_output(run.id, packed):  # deleted since the state was saved
                self.packs.catalog.remove(run.id)
                (self.taken.path / "logs").mkdir(exist_ok=True)
                (self.taken.path / "logs" / f"{run.id}{copies.DROPPED}").touch()
                return ""
            self.taken.fetched_bytes += packed.stat().st_size
            unpack_run(packed, unpacked, is_durable=False)
            self.packs.add_logs(run.id, unpacked)
            return copies.verify_logs(unpacked, run)
        finally:
            packed.unlink(missing_ok=True)
            close_compacted(unpacked)  # Windows does not delete open files
            shutil.rmtree(unpacked, ignore_errors=True)

    async def _save_bundle(self, bundle: str) -> str:
        """Copy all available data blocks of one artifact into the backup.

        Return "" if it is complete, otherwise a description of what is missing.
        """
        member = find_member(self.packs.catalog.db, bundle)
        try:
            root = None if member is None else read_block(self.taken.path, member)
            if not root:  # the packs have no intact copy
                root = await self._fetch_root(bundle)
            digests = [] if root is None else copies.blocks_of(root)
        except ValueError:
            root = None
        if root is None:
            return "no master has its index"
        self.packs.catalog.attach(item=bundle, member=bundle)  # the root block has the name of its bundle
        lost = 0
        for digest in digests:
            if not await self._save_block(bundle, digest):
                lost += 1
        return f"no master has {lost} of its {len(digests)} blocks" if lost else ""

    async def _fetch_root(self, bundle: str) -> bytes | None:
        """Add a bundle's root block to the packs. Return it decompressed, or None if it is missing or corrupt."""
        digest = bytes.fromhex(bundle)
        stored = await self._fetch_block(digest)
        return plain_block(digest, stored or b"")

    async def _save_block(self, bundle: str, digest: bytes) -> bool:
        """Make sure that the packs have a block, and record that `bundle` needs it. Return False if it is lost."""
        if find_member(self.packs.catalog.db, digest.hex()) is None and await self._fetch_block(digest) is None:
            return False
        self.packs.catalog.attach(bundle, digest.hex())
        self.packs.checkpoint_if_due()
        return True

    async def _fetch_block(self, digest: bytes) -> bytes | None:
        """Add a block to the packs, from the previous backup's plain files or the masters. Return it as stored."""
        data = None if self.previous is None else copies.read_verified_block(self.previous, digest, as_stored=True)
        if data is None:
            data = await self.calls.fetch_block(digest, as_stored=True)
            if data is not None:
                self.taken.fetched_bytes += len(data)
        if data is not None:
            self.packs.add_block(digest, data)
        return data
